// Sends calls, retries them and fails over. Keep it in step with the other two clients.

import { readFileSync } from "node:fs";
import * as http from "node:http";
import * as https from "node:https";
import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { isInteger, parse, stringify } from "lossless-json";

import type { ErrorBody, Hello, Int64 } from "./api.js";
import { OutcomeUnknownError, QuorateError, RejectedError, TimedOutError } from "./errors.js";

// All durations are in milliseconds.
export const MIN_BACKOFF = 50;
const MAX_BACKOFF = 2000;
/** After this time without a response, the next call starts with `hello`. */
const SESSION_IDLE_TIMEOUT = 1000;
/** An idle connection is closed before the node closes it. */
const CONNECTION_IDLE_TIMEOUT = 5000;
/** The node limits long polls to this time. */
const MAX_WAIT = 30_000;
/** A longer timer would fire at once. */
const MAX_TIMER = 2 ** 31 - 1;

export interface Options {
  /** The URL of each instance's `webAddress`, or of a load balancer. */
  addresses: string[];
  user?: string;
  password?: string;
  /** Instead of a password, a function that returns a valid OIDC access token. */
  token?: () => string | Promise<string>;
  /** A PEM file with the certificates to trust instead of Node.js's. */
  caFile?: string;
  /** The time for one call with all its retries. The default is 30 s. */
  callTimeoutMillis?: number;
  /** The time without a response after which the next address is tried. The default is 5 s. */
  attemptTimeoutMillis?: number;
}

type Route = [
  name: string,
  verb: string,
  path: string,
  encoding: "url" | "json" | "binary",
  idempotent: boolean,
];
type Arguments = Record<string, unknown>;

const HELLO: Route = ["hello", "GET", "/api/v1/hello", "url", true];

/** An attempt got no response from the node. */
class ResponseLost extends Error {}

/** The address in use. A failover replaces the object, so concurrent calls fail over once. */
interface Session {
  index: number;
  incarnation?: Int64;
  validUntil: number;
}

interface Target {
  url: URL;
  agent: http.Agent;
}

export class Transport {
  readonly #options: Options;
  readonly #targets: Target[];
  #session: Session = { index: 0, validUntil: 0 };
  #isClosed = false;

  constructor(options: Options) {
    const { addresses, user, password, token, caFile } = options;
    if (!addresses.length || !addresses.every((address) => /^https?:\/\/[^@]+$/.test(address))) {
      throw new TypeError("addresses must be a list of URLs such as https://node.example:10004");
    }
    if ((token == null) === (user == null || password == null)) {
      throw new TypeError("pass either a user and a password, or a token");
    }
    const ca = caFile == null ? undefined : readFileSync(caFile);
    const settings = { ca, keepAlive: true, timeout: CONNECTION_IDLE_TIMEOUT };
    this.#options = { ...options };
    this.#targets = addresses.map((address) => ({
      url: new URL(address),
      agent: address.startsWith("https") ? new https.Agent(settings) : new http.Agent(settings),
    }));
  }

  close(): void {
    this.#isClosed = true;
    this.#targets.forEach(({ agent }) => agent.destroy());
  }

  async call<T>(route: Route, request: object): Promise<T> {
    const { callTimeoutMillis = 30_000, attemptTimeoutMillis = 5000 } = this.#options;
    const [name, , , , isAlwaysIdempotent] = route;
    let values: Arguments = Object.fromEntries(
      Object.entries(request).filter(([, value]) => value != null),
    );
    const isKeyedStart = name === "startFlow" && "clientId" in values;
    const idempotent = isAlwaysIdempotent || isKeyedStart;
    const wait = Math.min(Number(values.waitMillis ?? 0), MAX_WAIT);
    const deadline = performance.now() + callTimeoutMillis + wait;
    let timeout = idempotent ? attemptTimeoutMillis : callTimeoutMillis;
    for (let backoff = MIN_BACKOFF; ; backoff = Math.min(backoff * 1.5, MAX_BACKOFF)) {
      const [session, started] = [this.#session, performance.now()];
      const target = this.#targets[session.index];
      let isSent = false;
      let failure: QuorateError;
      try {
        // A call that cannot be retried goes only to an instance that has just responded.
        if (!idempotent || started >= session.validUntil) {
          const until = Math.min(deadline, started + attemptTimeoutMillis);
          session.incarnation = ((await this.#send(target, HELLO, {}, until)) as Hello).incarnation;
        }
        const attempt = values;
        isSent = true;
        if (isKeyedStart) {
          // With this, the node rejects a retry if a restore has erased the first attempt.
          values = { incarnation: session.incarnation, ...values };
        }
        const until = Math.min(deadline, performance.now() + wait + timeout);
        const result = await this.#send(target, route, attempt, until);
        session.validUntil = performance.now() + SESSION_IDLE_TIMEOUT;
        return result as T;
      } catch (cause) {
        const mayRetry = idempotent || !isSent;
        if (cause instanceof RejectedError) {
          if (cause.code === "NOT_READY") this.#failOver(session);
          // An instance that is stopping may already have committed the call.
          const isInterrupted = cause.code === "NOT_READY" || cause.code === "TIMED_OUT";
          if (cause.code === "OUTCOME_UNKNOWN" || (isInterrupted && !mayRetry)) {
            throw new OutcomeUnknownError(cause.message, { cause });
          }
          if (!cause.retryable || !mayRetry) throw cause;
          failure = cause;
        } else if (cause instanceof ResponseLost) {
          this.#failOver(session);
          const message = `${name}: no response from ${target.url}: ${cause.message}`;
          if (!mayRetry) throw new OutcomeUnknownError(`${message}; it may have taken effect`);
          // The instance is frozen, or the call is slow and needs more time.
          if (isSent && performance.now() - started >= wait + timeout) timeout *= 2;
          failure = new TimedOutError(message);
        } else {
          throw cause;
        }
      }
      if (performance.now() + 2 * backoff >= deadline) throw failure;
      await sleep(backoff * (0.5 + Math.random() / 2));
    }
  }

  #failOver(failed: Session): void {
    if (this.#session === failed) {
      this.#session = { index: (failed.index + 1) % this.#targets.length, validUntil: 0 };
    }
  }

  async #send({ url, agent }: Target, route: Route, values: Arguments, until: number) {
    const [name, method, , encoding] = route;
    const { user, password, token } = this.#options;
    const basic = Buffer.from(`${user}:${password}`).toString("base64");
    const headers = {
      authorization: token ? `Bearer ${await token()}` : `Basic ${basic}`,
      "content-type": encoding === "binary" ? "application/octet-stream" : "application/json",
    };
    if (this.#isClosed) throw new QuorateError("the client is closed");
    const [path, body] = encode(route, values);
    const prefix = url.pathname.replace(/\/$/, "");
    // The agent selects TLS. `fetch` has no option for trusted certificates.
    const request = http.request(url, { agent, method, headers, path: prefix + path });
    const timeout = Math.min(Math.max(until - performance.now(), MIN_BACKOFF), MAX_TIMER);
    const timer = setTimeout(() => request.destroy(new Error("timed out")), timeout);
    let response: http.IncomingMessage, bytes: Buffer;
    try {
      response = await new Promise((resolve, reject) => {
        request.on("response", resolve).on("error", reject).end(body);
      });
      bytes = await buffer(response);
    } catch (error) {
      const { message, code } = error as NodeJS.ErrnoException;
      throw new ResponseLost(message || code);
    } finally {
      clearTimeout(timer);
    }
    return decode(name, response.statusCode!, bytes);
  }
}

/** Returns the path and the body of a request. */
function encode([, , path, encoding]: Route, values: Arguments): [string, unknown] {
  if (encoding === "binary") return [path, values.content];
  if (encoding === "json") return [path, stringify(values, checkNumber)];
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(values)) {
    const text = String(checkNumber(name, value));
    if (path.includes(`{${name}}`)) {
      // The client id ".." must not become a relative path.
      path = path.replace(`{${name}}`, encodeURIComponent(text).replaceAll(".", "%2E"));
    } else {
      query.set(name, text);
    }
  }
  return [`${path}?${query}`, undefined];
}

function decode(name: string, status: number, bytes: Buffer): unknown {
  if (status === 202 || status === 204) return null;
  if (status === 200 && name === "openAttachment") return bytes;
  // A proxy's error page does not show whether the node received the call.
  const foreign = () => new ResponseLost(`HTTP ${status} from another server`);
  let body;
  try {
    body = parse(bytes.toString(), null, parseNumber);
  } catch {
    throw foreign();
  }
  if (status < 300) return body;
  const error = (body as Partial<ErrorBody> | null)?.error;
  throw typeof error?.retryable === "boolean" ? new RejectedError(name, error) : foreign();
}

function parseNumber(text: string): Int64 {
  return isInteger(text) && !Number.isSafeInteger(Number(text)) ? BigInt(text) : Number(text);
}

/** Rejects a number that may already have been rounded, or that JSON would turn into `null`. */
function checkNumber(name: string, value: unknown): unknown {
  if (typeof value === "number" && !(Math.abs(value) <= Number.MAX_SAFE_INTEGER)) {
    throw new RangeError(`${name}: the number ${value} is not exact; pass a bigint`);
  }
  return value;
}
