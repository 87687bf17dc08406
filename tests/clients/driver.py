"""Lets the system tests use the Python client. `Driver` in `clients/driver.rs` has the protocol."""

import json
import re
import sys
from typing import Any

from quorate_client import Client

client: Client
feed: Any


def execute(method: str, arguments: dict[str, Any]) -> Any:
    global client, feed
    match method:
        case "connect":
            if token := arguments.get("token"):
                arguments["token"] = lambda: token
            client = Client(call_timeout=arguments.pop("call_timeout_millis") / 1000, **arguments)
        case "track_vault" | "watch_flows":
            feed = getattr(client, method)(**arguments)
        case "next":
            return next(feed)
        case "cursor":
            return feed.cursor
        case "flow_result":
            return client.flow_result(arguments["handle"], timeout=arguments["millis"] / 1000)
        case "upload_attachment":
            return client.upload_attachment(bytes(arguments["content"]))
        case "open_attachment":
            return list(client.open_attachment(arguments["id"]))
        case _:
            return getattr(client, method)(**arguments)


def wrong_types_are_rejected() -> None:
    """mypy fails if one of these comments is unnecessary."""
    client.vault_query(criteria={"not": {"status": "spent"}})  # type: ignore
    client.node_info()["serial"].upper()  # type: ignore


def snake_case(name: str) -> str:
    return re.sub("([A-Z])", r"_\1", name).lower()


for line in sys.stdin:
    method, arguments = json.loads(line)
    arguments = {snake_case(name): value for name, value in arguments.items()}
    try:
        reply = {"Ok": execute(snake_case(method), arguments)}
    except Exception as error:
        reply = {"Err": f"{type(error).__name__}: {error}"}
    print(json.dumps(reply), flush=True)
