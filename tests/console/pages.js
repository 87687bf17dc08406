// The pages of all consoles, for the tests and the screenshots.
"use strict";

const { asAdministrator, withTab } = require("./browser");
const { leadingOrderer, settings } = require("./network");

// Opens each page and calls `visit(tab, name)`. A page is a URL and an optional status. Reports
// links to pages that are not listed.
async function visitEach(tab, prefix, pages, visit) {
  const listed = Object.values(pages).map(([url]) => new URL(url, tab.base).pathname);
  for (const [name, [url, status]] of Object.entries(pages)) {
    await tab.open(url, status);
    const links = await tab.page.$$eval("a[href]", (all) => all.map((link) => link.getAttribute("href")));
    for (const link of new Set(links)) {
      if (!listed.includes(new URL(link, tab.page.url()).pathname)) tab.report(`link to the unlisted page ${link}`);
    }
    await visit(tab, `${prefix}-${name}`);
  }
}

// `payment` and `hospitalised` are statuses of flows of PartyB. `invoice` is a transaction id.
// PartyB must have the account `alice`.
async function visitNodePages({ payment, hospitalised, invoice }, visit) {
  await withTab(settings.balancer, async (tab) => {
    await tab.open("login");
    await visit(tab, "node-login");
    await tab.logIn("failover");
    const pages = {
      "overview": ["./"],
      "overview-day": ["./?range=24h"],
      "failover": ["failover"],
      "drain": [await tab.link(/^Drain/).getAttribute("href")],
      "flows": ["flows"],
      "flows-empty": ["flows?state=killed"],
      "flow": [`flow?id=${payment.flowId}`],
      "flow-hospitalised": [`flow?id=${hospitalised.flowId}`],
      "hospital": ["hospital"],
      "kill-flow": [`flow-action?action=kill&id=${hospitalised.flowId}`],
      "retry-all": ["flows-action?action=retry&state=hospitalised"],
      "start": ["start"],
      "start-payment": ["start?flow=cash.Payment"],
      "ledger": ["ledger"],
      "ledger-account": ["ledger?account=alice&prefix=a"],
      "vault": ["vault"],
      "transaction": [`transaction?id=${payment.result.tx}`],
      "transaction-invoice": [`transaction?id=${invoice}`],
      "search": ["search?q=order-17"],
      "network": ["network"],
      "notary": ["notary"],
      "apps": ["apps"],
      "configuration": ["configuration"],
      "audit": ["audit"],
      "not-found": ["missing", 404],
    };
    await visitEach(tab, "node", pages, visit);
  });
  await withTab(settings.nodes.Notary.web, async (tab) => {
    await tab.logIn("notary");
    await visit(tab, "node-notary-own");
  });
}

// Block 2 of the channel `books` must exist.
async function visitOrdererPages(visit) {
  const base = settings.orderers[await leadingOrderer()];
  const pages = {
    "channels": ["./"],
    "channel": ["channel?name=books"],
    "leaders": ["leaders"],
    "certificates": ["certificates"],
    "blocks": ["blocks?channel=books"],
    "block": ["block?channel=books&number=2"],
    "block-configuration": ["block?channel=books&number=1"],
    "transaction": ["transaction?channel=books&block=2&index=0"],
    "transaction-configuration": ["transaction?channel=books&block=1&index=0"],
  };
  await withTab(base, (tab) => visitEach(tab, "orderer", pages, visit), asAdministrator(base));
  await withTab(base, async (tab) => {
    await tab.open("blocks?channel=books", 401);
    await visit(tab, "orderer-no-certificate");
  });
}

function visitNetworkServicesPages(visit) {
  return withTab(settings.networkServices, async (tab) => {
    await tab.open("./");
    await tab.waitForText("2 pending requests", "#requests");
    await tab.waitForText("O=PartyA", "#members");
    const pages = {
      "operator": ["./"],
      "operator-empty": ["./?name=missing"],
    };
    await visitEach(tab, "network-services", pages, visit);
  });
}

module.exports = { visitNetworkServicesPages, visitNodePages, visitOrdererPages };
