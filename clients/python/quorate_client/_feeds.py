"""Long polls that resume from their cursors. Keep them in step with the other two clients."""

import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from typing import TypeVar

from ._errors import RejectedError, TimedOutError
from ._transport import MIN_BACKOFF
from .api import FlowStatus, FlowUpdates, Operations, VaultUpdate

T = TypeVar("T")

# A poll is short, because a frozen instance shows only when its response is overdue.
POLL_MILLIS = 5000
# How many finished flows a feed remembers, because the node may report a flow's end twice.
MAX_FINISHED_FLOWS = 10_000


def is_finished(flow: FlowStatus) -> bool:
    return flow["state"] in ("completed", "failed", "killed", "gone")


def retry(call: Callable[[], T], deadline: float = math.inf) -> T:
    """Repeats an idempotent call during an outage that is longer than the call timeout."""
    while True:
        try:
            return call()
        except (RejectedError, TimedOutError) as error:
            is_permanent = isinstance(error, RejectedError) and not error.retryable
            if is_permanent or time.monotonic() >= deadline:
                raise
        time.sleep(MIN_BACKOFF)


class VaultFeed(Iterator[VaultUpdate]):
    """An endless iterator over vault updates, for one thread. See `Client.track_vault`."""

    cursor: str
    """The position after the last update returned. Store it to resume after a restart."""

    def __init__(self, node: Operations, cursor: str | None) -> None:
        self._node = node
        self._batch = node.vault_track(cursor=cursor)
        self.cursor = self._batch["cursor"] if cursor is None else cursor

    def __next__(self) -> VaultUpdate:
        while not self._batch["updates"]:
            self._batch = retry(
                lambda: self._node.vault_track(
                    cursor=self._batch["cursor"], wait_millis=POLL_MILLIS
                )
            )
        update = self._batch["updates"].pop(0)
        self.cursor = update["cursor"]
        return update


class FlowFeed(Iterator[FlowStatus]):
    """An endless iterator over flow statuses, for one thread. See `Client.watch_flows`."""

    def __init__(self, node: Operations) -> None:
        self._node = node
        self._pending: deque[FlowStatus] = deque()
        self._running: dict[str, FlowStatus] = {}
        self._finished: OrderedDict[str, None] = OrderedDict()
        self._apply(node.state_machines_feed())

    def __next__(self) -> FlowStatus:
        while not self._pending:
            retry(self._poll)
        return self._pending.popleft()

    def _poll(self) -> None:
        self._apply(self._node.state_machines_feed(cursor=self._cursor, wait_millis=POLL_MILLIS))

    def _apply(self, batch: FlowUpdates) -> None:
        for flow in batch["flows"]:
            self._report(flow)
        if batch["all"]:
            # A flow that is missing from a snapshot has finished.
            for flow_id in self._running.keys() - {flow["flowId"] for flow in batch["flows"]}:
                self._report(self._outcome(self._running[flow_id]))
        self._cursor: int = batch["cursor"]

    def _outcome(self, flow: FlowStatus) -> FlowStatus:
        try:
            return self._node.flow_status(flow["flowId"])
        except RejectedError as error:
            if error.code not in ("NOT_FOUND", "PERMISSION_DENIED"):
                raise
            return {**flow, "state": "gone"}

    def _report(self, flow: FlowStatus) -> None:
        flow_id = flow["flowId"]
        if flow_id in self._finished or self._running.get(flow_id) == flow:
            return
        self._pending.append(flow)
        self._running[flow_id] = flow
        if is_finished(flow):
            del self._running[flow_id]
            self._finished[flow_id] = None
            if len(self._finished) > MAX_FINISHED_FLOWS:
                self._finished.popitem(last=False)
