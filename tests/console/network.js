// The processes that `console/browser.rs` in the system tests has started. Standard input and
// output carry the requests to that test, so scripts log to standard error.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const https = require("node:https");
const readline = require("node:readline");
const { json } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");

// Generous, because tests share the CPUs.
const TIMEOUT_MS = 45000;
const POLL_INTERVAL_MS = 200;
const PARTY_A = "O=PartyA, L=London, C=GB";
const PARTY_B = "O=PartyB, L=New York, C=US";

const settings = JSON.parse(process.argv[2]);
const adminCertificate = settings.adminTls && {
  cert: fs.readFileSync(`${settings.adminTls}/client.crt`),
  key: fs.readFileSync(`${settings.adminTls}/client.key`),
};

const responses = readline.createInterface({ input: process.stdin });
// The Rust test was killed. Playwright stops the browser on exit.
responses.on("close", () => process.exit(1));

// Makes a request such as `kill PartyB-1`. Only one may be pending.
function control(request) {
  console.log(request);
  return new Promise((resolve) => responses.once("line", resolve));
}

// Polls until `condition` returns a true value, and returns that value.
async function until(description, condition) {
  const deadline = Date.now() + TIMEOUT_MS;
  let cause;
  while (Date.now() < deadline) {
    const value = await condition().catch((error) => void (cause = error));
    if (value) return value;
    await sleep(POLL_INTERVAL_MS);
  }
  throw new Error(`timed out waiting until ${description}`, { cause });
}

// Calls the HTTP API of a party as the user who has all permissions.
async function api(party, path, body) {
  const base = party === "PartyB" ? settings.balancer : settings.nodes[party].web;
  const response = await fetch(new URL(`/api/v1/${path}`, base), {
    method: body ? "POST" : "GET",
    headers: { Authorization: `Basic ${btoa("demo:demo")}`, "Content-Type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  if (!response.ok) assert.fail(`${party} ${path}: ${await response.text()}`);
  return response.json();
}

let lastClientId = 1000;

// Starts a flow, also during a failover, and returns its status once it is in `state`.
async function runFlow(party, flow, args, state = "completed") {
  const clientId = `order-${++lastClientId}`;
  await until(`${flow} starts`, () => api(party, "flows", { clientId, flow, arguments: args }));
  return until(`${flow} is ${state}`, async () => {
    const status = await api(party, `client-ids/${clientId}`);
    assert.equal(status.state, state, JSON.stringify(status));
    return status;
  });
}

const issue = (party, amount, currency = "GBP") => runFlow(party, "cash.Issue", { amount, currency });
const pay = (party, recipient, amount, state) =>
  runFlow(party, "cash.Payment", { amount, currency: "GBP", recipient }, state);
async function openAccount(account, amounts) {
  await runFlow("PartyB", "quorate.CreateAccount", { name: account });
  for (const [currency, amount] of Object.entries(amounts)) {
    await runFlow("PartyB", "cash.Issue", { amount, currency, account });
  }
}
// A retry of this flow succeeds once `directory` exists.
const hospitalise = (directory) => runFlow("PartyB", "invoices.Export", { directory }, "hospitalised");

// Returns the label of an instance of PartyB that has `role`.
function instanceWithRole(role) {
  return until(`an instance is ${role}`, async () => {
    for (const label of Object.keys(settings.nodes).filter((name) => name.startsWith("PartyB"))) {
      const response = await fetch(new URL("/readyz", settings.nodes[label].operations));
      if ((await response.json()).status === role) return label;
    }
  });
}

// Returns the number of the orderer that leads the channel `books`.
async function leadingOrderer() {
  const url = new URL("/readyz", settings.orderers[0]);
  const options = { ...adminCertificate, rejectUnauthorized: false, agent: false };
  const get = () => new Promise((resolve, reject) => https.get(url, options, resolve).on("error", reject));
  return (await until("there is a leader", async () => (await json(await get())).channels.books.leader)) - 1;
}

module.exports = {
  PARTY_A, PARTY_B, TIMEOUT_MS, adminCertificate, settings,
  api, control, hospitalise, instanceWithRole, issue, leadingOrderer, openAccount, pay, runFlow, until,
};
