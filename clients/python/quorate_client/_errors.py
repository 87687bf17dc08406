from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .api import FlowStatus, RpcError


class QuorateError(Exception):
    """The base class of this package's errors."""


class RejectedError(QuorateError):
    """The node rejected the call or failed to execute it."""

    def __init__(self, method: str, error: RpcError) -> None:
        self.code = error["code"]
        self.retryable = error["retryable"]
        self.remedy = error.get("remedy")
        remedy = f" ({self.remedy})" if self.remedy else ""
        super().__init__(f"{method}: {self.code}: {error['message']}{remedy}")


class TimedOutError(QuorateError):
    """There was no result in time. The call is idempotent or was never sent, so repeat it."""


class OutcomeUnknownError(QuorateError):
    """The call may have taken effect. Check the ledger before you repeat it."""


class FlowFailedError(QuorateError):
    """The flow failed or was killed."""

    def __init__(self, status: FlowStatus) -> None:
        self.status = status
        self.failure = status.get("failure")
        flow = f"flow {status['flowId']} ({status['class']})"
        super().__init__(f"{flow} {status['state']}: {status.get('error')}")
