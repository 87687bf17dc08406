import { type FlowHandle, type FlowStatus, Operations, type StartFlow } from "./api.js";
import { FlowFailedError, OutcomeUnknownError, RejectedError, TimedOutError } from "./errors.js";
import { FlowFeed, isFinished, POLL_MILLIS, retry, VaultFeed } from "./feeds.js";
import { type Options, Transport } from "./transport.js";

/** A client of one node, which fails over between its instances. Calls may run concurrently. */
export class Client extends Operations {
  constructor(options: Options) {
    super(new Transport(options));
  }

  /** Closes the connections. Calls and feeds in progress throw a `QuorateError`. */
  close(): void {
    this.transport.close();
  }

  /** Starts a flow, unless `clientId` has already started it, and returns {@link flowResult}. */
  async runFlow<T = unknown>(
    request: StartFlow & { clientId: string },
    timeoutMillis = Infinity,
  ): Promise<T> {
    return this.flowResult(await this.startFlow(request), timeoutMillis);
  }

  /**
   * Waits for a flow's result, across failovers. The result is not checked against `T`.
   *
   * @throws {FlowFailedError} The flow failed or was killed.
   * @throws {TimedOutError} The timeout has passed. The flow continues. During an outage, the error
   *   may be late by the duration of one call.
   * @throws {OutcomeUnknownError} The node no longer has the flow, or its client id now belongs to
   *   another flow.
   */
  async flowResult<T = unknown>(handle: FlowHandle, timeoutMillis = Infinity): Promise<T> {
    const { flowId, clientId } = handle;
    const deadline = performance.now() + timeoutMillis;
    const poll = async () => {
      const remaining = Math.max(deadline - performance.now(), 0);
      const waitMillis = Math.ceil(Math.min(remaining, POLL_MILLIS));
      if (!clientId) return this.flowStatus({ flowId, waitMillis });
      const current = await this.reattachFlowWithClientId({ clientId, waitMillis });
      // A client id can be used again after a restore or its removal.
      if (current.flowId !== flowId) {
        throw new OutcomeUnknownError(
          `flow ${flowId} is gone: its client id now belongs to flow ${current.flowId}`,
        );
      }
      return current;
    };
    let status: FlowStatus;
    try {
      while (!isFinished((status = await retry(poll, deadline)))) {
        if (performance.now() >= deadline) {
          throw new TimedOutError(`flow ${flowId} is still ${status.state}`);
        }
      }
    } catch (cause) {
      if (cause instanceof RejectedError && cause.code === "NOT_FOUND") {
        throw new OutcomeUnknownError(`the flow started, but is gone: ${cause.message}`, { cause });
      }
      throw cause;
    }
    if (status.state === "completed") return (status.result ?? null) as T;
    // A restore or a forced kill ends a flow whose transaction may still take effect.
    if (status.failure?.kind === "outcomeUnknown") {
      throw new OutcomeUnknownError(`flow ${flowId}: ${status.error}`);
    }
    throw new FlowFailedError(status);
  }

  /**
   * Returns each vault update after `cursor` once, in order, across failovers.
   *
   * The cursor "0" is the beginning, and the default is now. After a restore of the node's database,
   * the feed throws a `RejectedError` with the code `STALE_CURSOR`.
   */
  async trackVault(cursor?: string): Promise<VaultFeed> {
    return new VaultFeed(this, await this.vaultTrack({ cursor }), cursor);
  }

  /**
   * Returns all unfinished flows, and then each new or changed flow, across failovers.
   *
   * Intermediate states may be skipped, but the end of every returned flow is reported once.
   */
  async watchFlows(): Promise<FlowFeed> {
    return new FlowFeed(this, await this.stateMachinesFeed());
  }
}
