import base64
import math
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any, Self

from ._errors import FlowFailedError, OutcomeUnknownError, RejectedError, TimedOutError
from ._feeds import POLL_MILLIS, FlowFeed, VaultFeed, is_finished, retry
from ._transport import Transport
from .api import FlowHandle, FlowStatus, Operations


class Client(Operations):
    """A blocking client of one node, which fails over between its instances. Threads may share it.

    Args:
        addresses: The URL of each instance's `webAddress`, or of a load balancer.
        user, password: The credentials of an RPC user.
        token: Instead of a password, a function that returns a valid OIDC access token.
        ca_file: A PEM file with the certificates to trust instead of the system's.
        call_timeout: The time for one call with all its retries, in seconds.
        attempt_timeout: The time without a response after which the next address is tried.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        user: str | None = None,
        password: str | None = None,
        token: Callable[[], str] | None = None,
        ca_file: str | None = None,
        call_timeout: float = 30,
        attempt_timeout: float = 5,
    ) -> None:
        if (token is None) == (user is None or password is None):
            raise ValueError("pass either a user and a password, or a token")
        basic = base64.b64encode(f"{user}:{password}".encode()).decode()
        self._transport = Transport(
            addresses,
            lambda: f"Bearer {token()}" if token else f"Basic {basic}",
            ssl.create_default_context(cafile=ca_file),
            call_timeout,
            attempt_timeout,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Calls and feeds raise `QuorateError` at their next request."""
        self._transport.close()

    def run_flow(
        self, flow: str, arguments: dict[str, Any], *, client_id: str, timeout: float = math.inf
    ) -> Any:
        """Starts a flow, unless `client_id` has already started it, and returns `flow_result`."""
        handle = self.start_flow(flow, arguments=arguments, client_id=client_id)
        return self.flow_result(handle, timeout=timeout)

    def flow_result(self, handle: FlowHandle, *, timeout: float = math.inf) -> Any:
        """Waits for a flow's result, across failovers.

        Raises:
            FlowFailedError: The flow failed or was killed.
            TimedOutError: `timeout` seconds have passed. The flow continues. During an outage,
                the error may be late by the duration of one call.
            OutcomeUnknownError: The node no longer has the flow, or its client id now belongs to
                another flow.
        """
        deadline = time.monotonic() + timeout

        def poll() -> FlowStatus:
            wait = math.ceil(min(max(deadline - time.monotonic(), 0) * 1000, POLL_MILLIS))
            client_id = handle.get("clientId")
            if not client_id:
                return self.flow_status(handle["flowId"], wait_millis=wait)
            current = self.reattach_flow_with_client_id(client_id, wait_millis=wait)
            # A client id can be used again after a restore or its removal.
            if current["flowId"] != handle["flowId"]:
                raise OutcomeUnknownError(
                    f"flow {handle['flowId']} is gone: "
                    f"its client id now belongs to flow {current['flowId']}"
                )
            return current

        try:
            while not is_finished(status := retry(poll, deadline)):
                if time.monotonic() >= deadline:
                    raise TimedOutError(f"flow {handle['flowId']} is still {status['state']}")
        except RejectedError as error:
            if error.code == "NOT_FOUND":
                raise OutcomeUnknownError(f"the flow started, but is gone: {error}") from error
            raise
        if status["state"] == "completed":
            return status.get("result")
        # A restore or a forced kill ends a flow whose transaction may still take effect.
        failure = status.get("failure")
        if failure and failure["kind"] == "outcomeUnknown":
            raise OutcomeUnknownError(f"flow {status['flowId']}: {status['error']}")
        raise FlowFailedError(status)

    def track_vault(self, cursor: str | None = None) -> VaultFeed:
        """Returns each vault update after `cursor` once, in order, across failovers.

        The cursor "0" is the beginning, and the default is now. After a restore of the node's
        database, the feed raises `RejectedError` with the code `STALE_CURSOR`.
        """
        return VaultFeed(self, cursor)

    def watch_flows(self) -> FlowFeed:
        """Returns all unfinished flows, and then each new or changed flow, across failovers.

        Intermediate states may be skipped, but the end of every returned flow is reported once.
        """
        return FlowFeed(self)
