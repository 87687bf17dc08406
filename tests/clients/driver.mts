// Lets the system tests use the TypeScript client. `Driver` in `clients/driver.rs` has the protocol.

import { rejects } from "node:assert";
import { createInterface } from "node:readline";
import { isSafeNumber, parse, stringify } from "lossless-json";
import { Client } from "quorate-client";

let client: Client;
let feed: any;

async function execute(method: string, values: any): Promise<unknown> {
  switch (method) {
    case "connect":
      client = new Client({ ...values, token: values.token && (() => values.token) });
      return;
    case "trackVault":
    case "watchFlows":
      feed = await client[method](values.cursor);
      await rejects(client.stateMachinesFeed({ cursor: 2 ** 53 }), /pass a bigint/);
      return;
    case "next":
      return (await feed.next()).value;
    case "cursor":
      return feed.cursor;
    case "flowResult":
      return client.flowResult(values.handle, values.millis);
    case "uploadAttachment":
      return client.uploadAttachment({ content: Uint8Array.from(values.content) });
    case "openAttachment":
      return [...(await client.openAttachment(values))];
    default:
      return (client as any)[method](values);
  }
}

/** tsc fails if one of these comments is unnecessary. */
async function wrongTypesAreRejected() {
  // @ts-expect-error
  await client.vaultQuery({ criteria: { not: { status: "spent" } } });
  // @ts-expect-error
  (await client.nodeInfo()).serial.toUpperCase();
}

for await (const line of createInterface(process.stdin)) {
  const request = parse(line, null, (text) => (isSafeNumber(text) ? Number(text) : BigInt(text)));
  const reply = await execute(...(request as [string, unknown])).then(
    (value) => ({ Ok: value ?? null }),
    (error) => ({ Err: String(error) }),
  );
  console.log(stringify(reply));
}
