"""Sends calls, retries them and fails over. Keep it in step with the other two clients."""

import random
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple
from urllib.parse import quote

import httpx

from ._errors import OutcomeUnknownError, QuorateError, RejectedError, TimedOutError

# All durations are in seconds.
MIN_BACKOFF = 0.05
MAX_BACKOFF = 2.0
# After this time without a response, the next call starts with `hello`.
SESSION_IDLE_TIMEOUT = 1.0
# The node limits long polls to this time.
MAX_WAIT = 30.0


class Route(NamedTuple):
    name: str
    verb: str
    path: str
    encoding: Literal["url", "json", "binary"]
    idempotent: bool


HELLO = Route("hello", "GET", "/api/v1/hello", "url", True)


class ResponseLost(Exception):
    """An attempt got no response from the node."""


@dataclass
class Session:
    """The address in use. A failover replaces the object, so concurrent calls fail over once."""

    index: int
    incarnation: int = 0
    valid_until: float = 0


class Transport:
    def __init__(
        self,
        addresses: Sequence[str],
        authorization: Callable[[], str],
        tls: ssl.SSLContext,
        call_timeout: float,
        attempt_timeout: float,
    ) -> None:
        urls = [httpx.URL(address) for address in addresses]
        if not urls or any(url.scheme not in ("http", "https") or url.userinfo for url in urls):
            raise ValueError("addresses must be a list of URLs such as https://node.example:10004")
        self._addresses = [address.rstrip("/") for address in addresses]
        self._authorization = authorization
        self._call_timeout = call_timeout
        self._attempt_timeout = attempt_timeout
        self._session = Session(0)
        # Each thread needs one connection. With a limit, long polls would block other calls.
        limits = httpx.Limits(max_connections=None)
        self._http = httpx.Client(verify=tls, trust_env=False, limits=limits)

    def close(self) -> None:
        self._http.close()

    def call(self, route: Route, arguments: dict[str, Any]) -> Any:
        arguments = {name: value for name, value in arguments.items() if value is not None}
        is_keyed_start = route.name == "startFlow" and "clientId" in arguments
        idempotent = route.idempotent or is_keyed_start
        wait = min(arguments.get("waitMillis", 0) / 1000, MAX_WAIT)
        deadline = time.monotonic() + self._call_timeout + wait
        timeout = self._attempt_timeout if idempotent else self._call_timeout
        backoff = MIN_BACKOFF
        while True:
            session, is_sent, started = self._session, False, time.monotonic()
            address = self._addresses[session.index]
            failure: QuorateError
            try:
                # A call that cannot be retried goes only to an instance that has just responded.
                if not idempotent or started >= session.valid_until:
                    until = min(deadline, started + self._attempt_timeout)
                    session.incarnation = self._send(address, HELLO, {}, until)["incarnation"]
                attempt, is_sent = arguments, True
                if is_keyed_start:
                    # With this, the node rejects a retry if a restore has erased the first attempt.
                    arguments = {"incarnation": session.incarnation, **arguments}
                until = min(deadline, time.monotonic() + wait + timeout)
                result = self._send(address, route, attempt, until)
                session.valid_until = time.monotonic() + SESSION_IDLE_TIMEOUT
                return result
            except RejectedError as error:
                if error.code == "NOT_READY":
                    self._fail_over(session)
                if error.code == "OUTCOME_UNKNOWN":
                    raise OutcomeUnknownError(str(error)) from error
                if is_sent and not idempotent:
                    # An instance that is stopping may already have committed the call.
                    if error.code in ("NOT_READY", "TIMED_OUT"):
                        raise OutcomeUnknownError(str(error)) from error
                    raise
                if not error.retryable:
                    raise
                failure = error
            except ResponseLost as error:
                self._fail_over(session)
                message = f"{route.name}: no response from {address}: {error}"
                if is_sent and not idempotent:
                    raise OutcomeUnknownError(f"{message}; it may have taken effect") from error
                if is_sent and time.monotonic() - started >= wait + timeout:
                    # The instance is frozen, or the call is slow and needs more time.
                    timeout *= 2
                failure = TimedOutError(message)
            if time.monotonic() + 2 * backoff >= deadline:
                raise failure
            time.sleep(backoff * random.uniform(0.5, 1))
            backoff = min(backoff * 1.5, MAX_BACKOFF)

    def _fail_over(self, failed: Session) -> None:
        if self._session is failed:
            self._session = Session((failed.index + 1) % len(self._addresses))

    def _send(self, address: str, route: Route, arguments: dict[str, Any], until: float) -> Any:
        if self._http.is_closed:
            raise QuorateError("the client is closed")
        path, rest = route.path, {}
        for name, value in arguments.items():
            if f"{{{name}}}" in path:
                # The client id ".." must not become a relative path.
                path = path.replace(f"{{{name}}}", quote(str(value), safe="").replace(".", "%2E"))
            else:
                rest[name] = value
        try:
            response = self._http.request(
                route.verb,
                address + path,
                params=rest if route.encoding == "url" else None,
                json=rest if route.encoding == "json" else None,
                content=rest["content"] if route.encoding == "binary" else None,
                headers={"authorization": self._authorization()},
                timeout=max(until - time.monotonic(), MIN_BACKOFF),
            )
        except httpx.LocalProtocolError:
            # The original message quotes the header.
            raise ValueError(
                "the token contains a line break or another invalid character"
            ) from None
        except httpx.RequestError as error:
            raise ResponseLost(str(error) or type(error).__name__) from error
        if response.status_code in (202, 204):
            return None
        if response.is_success and route.name == "openAttachment":
            return response.content
        try:
            body = response.json()
            if response.is_success:
                return body
            raise RejectedError(route.name, body["error"])
        except (ValueError, KeyError, TypeError):
            # A proxy's error page does not show whether the node received the call.
            raise ResponseLost(f"HTTP {response.status_code} from another server") from None
