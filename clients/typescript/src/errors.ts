import type { ErrorCode, FlowFailure, FlowStatus, RpcError } from "./api.js";

/** The base class of this package's errors. */
export class QuorateError extends Error {
  override name = this.constructor.name;
}

/** The node rejected the call or failed to execute it. */
export class RejectedError extends QuorateError {
  readonly code: ErrorCode;
  readonly retryable: boolean;
  readonly remedy?: string | null;

  constructor(method: string, error: RpcError) {
    super(`${method}: ${error.code}: ${error.message}${error.remedy ? ` (${error.remedy})` : ""}`);
    this.code = error.code;
    this.retryable = error.retryable;
    this.remedy = error.remedy;
  }
}

/** There was no result in time. The call is idempotent or was never sent, so repeat it. */
export class TimedOutError extends QuorateError {}

/** The call may have taken effect. Check the ledger before you repeat it. */
export class OutcomeUnknownError extends QuorateError {}

/** The flow failed or was killed. */
export class FlowFailedError extends QuorateError {
  readonly failure?: FlowFailure | null;

  constructor(readonly status: FlowStatus) {
    super(`flow ${status.flowId} (${status.class}) ${status.state}: ${status.error}`);
    this.failure = status.failure;
  }
}
