// A client for the HTTP API of a Quorate node. Start with `Client`; `api` has the data types.

export type * as api from "./api.js";
export { Client } from "./client.js";
export * from "./errors.js";
export type { FlowFeed, VaultFeed } from "./feeds.js";
export type { Options } from "./transport.js";
