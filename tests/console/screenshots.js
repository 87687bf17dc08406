// Makes payments during a few failovers, and then saves every page in both themes.
"use strict";

const fs = require("node:fs");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { DESKTOP, main, withTab } = require("./browser");
const { PARTY_A, PARTY_B, control, hospitalise, issue, leadingOrderer, openAccount, pay, runFlow, settings } = require("./network");
const { visitNetworkServicesPages, visitNodePages, visitOrdererPages } = require("./pages");

// The time between faults, which spreads them over the timeline. It exceeds the lease's duration.
const FAULT_INTERVAL_MS = 11000;
const PAYMENT_INTERVAL_MS = 500;
const MARGIN_PX = 15;

const directory = path.join(settings.target, "screenshots");
let isPaying = true;

async function createLedger() {
  await issue("PartyB", 180000, "EUR");
  await issue("PartyB", 92500, "USD");
  await openAccount("alice", { GBP: "1250.45", JPY: 90000 });
  await openAccount("bob", { EUR: 310 });
  // The last payment needs cash from three sources, so its backchain has branches.
  await issue("PartyB", 2000);
  await issue("PartyA", 250000);
  await issue("PartyC", 40000);
  await pay("PartyA", PARTY_B, 1200);
  await pay("PartyC", PARTY_B, 850);
  await pay("PartyB", PARTY_A, 3900);
  await pay("PartyC", PARTY_B, 600);
  const payment = await pay("PartyB", PARTY_A, 725);
  await issue("PartyB", 250000);
  const items = { "Freight to Felixstowe": "1,840.00 GBP", "Insurance": "95.00 GBP" };
  const { result: invoice } = await runFlow("PartyC", "invoices.Send", { customer: PARTY_B, items });
  return { payment, invoice };
}

async function payContinuously(party, recipient) {
  for (let number = 0; isPaying; number++) {
    await pay(party, recipient, 20 + ((number * 37) % 400));
    await sleep(PAYMENT_INTERVAL_MS);
  }
}

// PartyB-1 serves the pages and keeps running.
async function injectFaults() {
  const rounds = [
    ["kill PartyB-2"],
    ["start PartyB-2"],
    ["freeze PartyB-3", `restart-orderer ${await leadingOrderer()}`],
    ["kill PartyB-3", "start PartyB-3"],
    [],
  ];
  for (const [round, requests] of rounds.entries()) {
    for (const number of [1, 2, 3]) await control(`order container-4${round}${number}`);
    await sleep(FAULT_INTERVAL_MS);
    for (const request of requests) await control(request);
  }
}

// Saves the page down to the end of the element `last`.
async function save(tab, name, last = "body") {
  await tab.page.mouse.move(0, 0);
  // The sidebar is as high as the viewport.
  await tab.display("light");
  const height = await tab.page.$eval(last, (element) => element.offsetTop + element.offsetHeight) + MARGIN_PX;
  for (const theme of ["dark", "light"]) {
    await tab.display(theme, { ...DESKTOP, height });
    await tab.screenshot(path.join(directory, `${name}-${theme}.png`), { fullPage: false });
  }
}

main(async () => {
  fs.rmSync(directory, { recursive: true, force: true });
  const ledger = await createLedger();
  const payers = [payContinuously("PartyA", PARTY_B), payContinuously("PartyB", PARTY_A)];
  await injectFaults();
  await withTab(settings.balancer, async (tab) => {
    await tab.logIn();
    await save(tab, "node-overview-busy");
    await tab.open("failover");
    await save(tab, "node-failover-top", "#instances");
  });
  isPaying = false;
  await Promise.all(payers);
  await pay("PartyB", PARTY_A, 5000000, "failed");
  const hospitalised = await hospitalise("/mnt/accounting/invoices");
  await visitNodePages({ ...ledger, hospitalised }, save);
  await visitOrdererPages(save);
  await visitNetworkServicesPages(save);
});
