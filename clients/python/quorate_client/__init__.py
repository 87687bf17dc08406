"""A client for the HTTP API of a Quorate node. Start with `Client`; `api` has the data types."""

from . import api
from ._client import Client
from ._errors import (
    FlowFailedError,
    OutcomeUnknownError,
    QuorateError,
    RejectedError,
    TimedOutError,
)
from ._feeds import FlowFeed, VaultFeed

__all__ = [
    "Client",
    "FlowFailedError",
    "FlowFeed",
    "OutcomeUnknownError",
    "QuorateError",
    "RejectedError",
    "TimedOutError",
    "VaultFeed",
    "api",
]
