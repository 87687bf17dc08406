// Long polls that resume from their cursors. Keep them in step with the other two clients.

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

import type * as api from "./api.js";
import { QuorateError, RejectedError, TimedOutError } from "./errors.js";
import { MIN_BACKOFF } from "./transport.js";

/** A poll is short, because a frozen instance shows only when its response is overdue. */
export const POLL_MILLIS = 5000;
/** How many finished flows a feed remembers, because the node may report a flow's end twice. */
const MAX_FINISHED_FLOWS = 10_000;

export function isFinished(flow: api.FlowStatus): boolean {
  return ["completed", "failed", "killed", "gone"].includes(flow.state);
}

/** Repeats an idempotent call during an outage that is longer than the call timeout. */
export async function retry<T>(call: () => Promise<T>, deadline = Infinity): Promise<T> {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      const isTemporary =
        error instanceof TimedOutError || (error instanceof RejectedError && error.retryable);
      if (!isTemporary || performance.now() >= deadline) throw error;
    }
    await sleep(MIN_BACKOFF);
  }
}

/** An endless iterator. Unlike a generator, it can continue after a `break` or an error. */
abstract class Feed<T> implements AsyncIterableIterator<T> {
  protected pending: T[] = [];
  #isPolling = false;

  protected abstract poll(): Promise<void>;

  async next(): Promise<IteratorYieldResult<T>> {
    // Two polls with the same cursor would return duplicates.
    if (this.#isPolling) throw new QuorateError("await the previous call of next() first");
    this.#isPolling = true;
    try {
      while (!this.pending.length) await retry(() => this.poll());
    } finally {
      this.#isPolling = false;
    }
    return { done: false, value: this.pending.shift()! };
  }

  [Symbol.asyncIterator](): this {
    return this;
  }
}

/** The vault updates that `Client.trackVault` returns. */
export class VaultFeed extends Feed<api.VaultUpdate> {
  /** The position after the last update returned. Store it to resume after a restart. */
  cursor: string;
  #batchCursor: string;

  constructor(
    private readonly node: api.Operations,
    first: api.VaultUpdates,
    cursor?: string,
  ) {
    super();
    this.cursor = cursor ?? first.cursor;
    [this.#batchCursor, this.pending] = [first.cursor, first.updates];
  }

  override async next(): Promise<IteratorYieldResult<api.VaultUpdate>> {
    const next = await super.next();
    this.cursor = next.value.cursor;
    return next;
  }

  protected async poll(): Promise<void> {
    const batch = await this.node.vaultTrack({
      cursor: this.#batchCursor,
      waitMillis: POLL_MILLIS,
    });
    [this.#batchCursor, this.pending] = [batch.cursor, batch.updates];
  }
}

/** The flow statuses that `Client.watchFlows` returns. */
export class FlowFeed extends Feed<api.FlowStatus> {
  #cursor: api.Int64;
  readonly #running = new Map<string, api.FlowStatus>();
  readonly #finished = new Set<string>();

  constructor(
    private readonly node: api.Operations,
    first: api.FlowUpdates,
  ) {
    super();
    this.#cursor = first.cursor;
    first.flows.forEach((flow) => this.#report(flow));
  }

  protected async poll(): Promise<void> {
    const batch = await this.node.stateMachinesFeed({
      cursor: this.#cursor,
      waitMillis: POLL_MILLIS,
    });
    batch.flows.forEach((flow) => this.#report(flow));
    if (batch.all) {
      // A flow that is missing from a snapshot has finished.
      const listed = new Set(batch.flows.map((flow) => flow.flowId));
      for (const flow of [...this.#running.values()]) {
        if (!listed.has(flow.flowId)) this.#report(await this.#outcome(flow));
      }
    }
    this.#cursor = batch.cursor;
  }

  async #outcome(flow: api.FlowStatus): Promise<api.FlowStatus> {
    try {
      return await this.node.flowStatus({ flowId: flow.flowId });
    } catch (error) {
      const code = error instanceof RejectedError && error.code;
      if (code !== "NOT_FOUND" && code !== "PERMISSION_DENIED") throw error;
      return { ...flow, state: "gone" };
    }
  }

  #report(flow: api.FlowStatus): void {
    const id = flow.flowId;
    if (this.#finished.has(id) || isDeepStrictEqual(this.#running.get(id), flow)) return;
    this.pending.push(flow);
    this.#running.set(id, flow);
    if (isFinished(flow)) {
      this.#running.delete(id);
      const [oldest] = this.#finished.add(id);
      if (this.#finished.size > MAX_FINISHED_FLOWS) this.#finished.delete(oldest);
    }
  }
}
