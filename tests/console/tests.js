// The browser tests. Steps are independent, and each has its own cookies. PartyB runs hot-warm
// behind a load balancer, and PartyC is hostile.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const { PHONE, asAdministrator, main, withTab } = require("./browser");
const {
  PARTY_A, PARTY_B, settings,
  api, control, hospitalise, instanceWithRole, issue, leadingOrderer, openAccount, pay, runFlow, until,
} = require("./network");
const { visitNetworkServicesPages, visitNodePages, visitOrdererPages } = require("./pages");

// Without escaping, this creates an element in text, in an attribute and in an SVG title.
const MARKUP = `'"></title><img id=injected src=x onerror=alert(1)>`;
const LONG_WORD = "W".repeat(400);
// How a request fails while its instance stops.
const INTERRUPTED = /ERR_(EMPTY_RESPONSE|CONNECTION_RESET|CONTENT_LENGTH_MISMATCH)|status of 503/;

const steps = [];
const step = (name, run) => steps.push({ name, run });
// A step with a tab on PartyB's load balancer.
const nodeStep = (name, run) => step(name, (data) => withTab(settings.balancer, (tab) => run(tab, data)));

async function createData() {
  await issue("PartyB", 1000);
  await issue("PartyC", 1000);
  await openAccount("alice", { GBP: "1250.45", JPY: 90000 });
  await openAccount("W".repeat(64), { GBP: "90000000000000000" });
  const { tx } = (await pay("PartyC", PARTY_B, 500)).result;
  // The notary's page lists this conflict.
  await runFlow("PartyC", "thief.SpendAgain", { tx }, "failed");
  const payment = await pay("PartyB", settings.hostileName, 1100);
  const items = { [MARKUP]: MARKUP, [LONG_WORD]: LONG_WORD.repeat(100), link: "javascript:alert(1)\u202e\0" };
  const { result: invoice } = await runFlow("PartyC", "invoices.Send", { customer: PARTY_B, items });
  await control(`order ${MARKUP}${LONG_WORD}`);
  return { payment, invoice, hospitalised: await hospitalise(MARKUP + LONG_WORD) };
}

// Runs `use` with the address of a temporary HTTP server.
async function withServer(handler, use) {
  const server = http.createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  await use(`http://127.0.0.1:${server.address().port}/`).finally(() => server.close());
}

async function inspect(tab) {
  if (await tab.page.locator("#injected").count()) tab.report("unescaped markup");
  await tab.inspect();
}

async function search(tab, text) {
  await tab.page.getByLabel("Search by id").fill(text);
  await tab.enter();
}

async function payByForm(tab, recipient, amount) {
  for (const link of ["Flows", "Start a flow", /^cash\.Payment/]) await tab.follow(tab.link(link));
  await tab.page.getByLabel("Amount").fill(amount);
  await tab.page.getByLabel("Currency").fill("GBP");
  await tab.page.getByLabel("Recipient", { exact: true }).selectOption(recipient);
  await tab.follow(tab.button("Start flow"));
  await tab.waitForText("Completed", "h1");
}

// Waits until the latest change on the Failover page has these properties.
function waitForChange(tab, reason, from, to) {
  const row = `#changes tbody tr:first-child[data-reason=${reason}]`;
  return tab.waitForText(new RegExp(`\\d\\s*m?s\\s+${from}\\s+${to}`), row);
}

step("guards detect faulty pages", async () => {
  const faulty = withTab(settings.balancer, async (tab) => {
    await tab.open("login");
    tab.expectNetworkError("a/other-status", 403);
    tab.expectNetworkError("a/expected", 404);
    await tab.page.evaluate(async (markup) => {
      console.error("deliberate");
      setTimeout(() => null.property);
      alert("deliberate");
      document.body.insertAdjacentHTML("beforeend", markup);
      document.body.style.minWidth = "500px";
      for (const url of ["a/other-status", "a/other-page"]) await fetch(url);
    }, MARKUP);
    await inspect(tab);
    await tab.page.goto(`${settings.nodes.PartyA.web}login`);
  });
  const { message } = await faulty.then(() => assert.fail("no guard has failed"), (error) => error);
  for (const problem of [
    /^console error: deliberate/m,
    /^console error: .*404.*other-status/m,
    /^console error: .*404.*other-page/m,
    /^uncaught exception/m,
    /^dialog: deliberate/m,
    /^CSP violation: script-src/m,
    /^external request/m,
    /^unescaped markup/m,
    /^overflow: \d+ px instead of 390/m,
    /^axe: image-alt \(dark\)/m,
    /^axe: image-alt \(light\)/m,
  ]) {
    assert.match(message, problem);
  }
});

nodeStep("log in and out", async (tab) => {
  await tab.open("flows?state=failed");
  tab.expectNetworkError("login", 401);
  await tab.page.getByLabel("User name").fill(MARKUP);
  await tab.page.getByLabel("Password").fill("wrong");
  await tab.button("Log in").click();
  await tab.page.getByRole("alert").waitFor();
  await inspect(tab);

  await tab.logIn("flows?state=failed");
  assert.equal(tab.page.url(), `${tab.base}flows?state=failed`);
  assert.equal(await tab.page.evaluate(() => document.cookie), "");
  await tab.follow(tab.button("Log out"));
  await tab.open("ledger");
  await tab.waitForText("Log in", "h1");
});

nodeStep("pay by the form, and find the flow and the transaction", async (tab) => {
  const { page } = tab;
  await tab.logIn();
  await payByForm(tab, PARTY_A, "12.34");
  const flowId = new URL(page.url()).searchParams.get("id");
  const { tx } = (await api("PartyB", `flows/${flowId}`)).result;

  await tab.follow(tab.link("Flows"));
  await page.getByRole("combobox", { name: "Party" }).selectOption(PARTY_A);
  await tab.follow(tab.button("Filter"));
  assert.equal(new URL(page.url()).searchParams.get("party"), PARTY_A);
  assert.equal(await page.locator("#flows tbody tr").count(), 1);
  await tab.follow(page.getByTitle(flowId));
  await tab.follow(page.getByTitle(tx).first());
  for (const text of [tx, "12.34", "PartyA", "Signatures"]) await tab.waitForText(text);
  await tab.follow(page.locator("#backchain svg a:not([aria-current])").first());
  await tab.waitForText(`Consumed by ${tx.slice(0, 7)}`);

  await withTab(settings.nodes.PartyA.web, async (recipient) => {
    await recipient.logIn("ledger");
    await recipient.waitForText("12.34");
    await search(recipient, tx);
    await recipient.waitForText("Transaction", "h1");
  });
});

nodeStep("retry a hospitalised flow", async (tab) => {
  await tab.logIn("hospital");
  const directory = `${settings.directory}/exports`;
  const row = `#flow-${(await hospitalise(directory)).flowId}`;
  await tab.waitForText("exports is missing", row);
  fs.mkdirSync(directory);
  await tab.follow(tab.page.locator(row).getByRole("link", { name: "Retry" }));
  await tab.waitForText("continues from its last checkpoint");
  await tab.follow(tab.button("Retry flow"));
  await tab.waitForText("Retried", "#notice");
  await tab.waitForText("Completed", "h1");
});

nodeStep("an open timeline shows kill -9 of the active instance", async (tab) => {
  const [active, standby] = [await instanceWithRole("active"), await instanceWithRole("standby")];
  await tab.logIn("failover");
  await tab.page.evaluate(() => (window.isSameDocument = true));
  const gaps = tab.page.locator("#timeline .failover-gap.bad");
  assert.equal(await gaps.count(), 0);

  tab.expectNetworkError("failover", INTERRUPTED);
  await control(`kill ${active}`);
  await waitForChange(tab, "crashed", active, standby);
  assert.equal(await gaps.count(), 1);
  await tab.waitForText(`${standby} Serves this page`, "#instances");
  await control(`start ${active}`);
  await tab.waitForText(new RegExp(`${active}\\s+standby`), "#instances tr");
  assert(await tab.page.evaluate(() => window.isSameDocument), "the page was reloaded");
  await payByForm(tab, PARTY_A, "1");
});

step("a standby serves its operations port, and the page reconnects", async () => {
  const standby = await instanceWithRole("standby");
  await withTab(settings.nodes[standby].operations, async (tab) => {
    await tab.logIn();
    await tab.waitForText("standby");
    await inspect(tab);
    await tab.open("ledger", 404);
    await tab.follow(tab.link("Failover"));

    tab.expectNetworkError("failover", INTERRUPTED);
    tab.expectNetworkError("failover", /ERR_CONNECTION_REFUSED/);
    await control(`kill ${standby}`);
    await tab.waitForText("Reconnecting", "#connection");
    await tab.waitForText("Try another instance", "#connection");
    await control(`start ${standby}`);
    await tab.page.locator("#connection:empty").waitFor({ state: "attached" });
    await tab.waitForText(`${standby} Serves this page`, "#instances");
  });
});

nodeStep("a disconnected overview does not show its last health", async (tab) => {
  await tab.logIn();
  tab.expectNetworkError("./", /ERR_INTERNET_DISCONNECTED/);
  await tab.page.context().setOffline(true);
  await tab.waitForText("Health unknown", "#health");
  await tab.page.context().setOffline(false);
  await tab.waitForText("is active", "#health");
});

nodeStep("hand over from the page", async (tab) => {
  const [active, standby] = [await instanceWithRole("active"), await instanceWithRole("standby")];
  await tab.logIn("failover");
  await tab.follow(tab.link(`Hand over: ${active}`));
  await tab.waitForText(active, "h1");
  tab.expectNetworkError("failover", INTERRUPTED);
  await tab.follow(tab.button("Hand over"));
  await waitForChange(tab, "handover", active, standby);
  assert.equal(await instanceWithRole("active"), standby);
});

step("a proxy strips a path prefix", () => {
  const prefix = "nodes/party-b/";
  const proxy = (request, response) => {
    const url = new URL(request.url.slice(prefix.length), settings.balancer);
    const upstream = http.request(url, { method: request.method, headers: request.headers, agent: false });
    upstream.on("response", (result) => result.pipe(response.writeHead(result.statusCode, result.headers)));
    request.pipe(upstream).on("error", () => response.destroy());
  };
  // The tab reports any request without the prefix as external.
  return withServer(proxy, (origin) =>
    withTab(`${origin}${prefix}console/`, async (tab) => {
      await tab.logIn();
      const [cookie] = await tab.page.context().cookies();
      assert.equal(cookie.path, `/${prefix}console`);
      await payByForm(tab, PARTY_A, "2");
      await search(tab, new URL(tab.page.url()).searchParams.get("id"));
      await tab.waitForText("cash.Payment", "h1");
      for (const link of ["Ledger", "Vault", "Network", "Notary", "Failover"]) await tab.follow(tab.link(link));
      await tab.page.waitForResponse((response) => response.request().resourceType() === "fetch" && response.ok());
      await tab.follow(tab.button("Log out"));
    }),
  );
});

nodeStep("hostile names and contents are shown as text", async (tab, { invoice }) => {
  await tab.logIn();
  await payByForm(tab, settings.hostileName, "3");
  await tab.follow(tab.link(settings.hostileName));
  assert.equal(new URL(tab.page.url()).searchParams.get("party"), settings.hostileName);
  await tab.waitForText("cash.Payment", "#flows");
  await tab.open("network");
  await tab.waitForText("Evil &ltimg src&gt &#34 {{7*7}}");
  for (const url of [`transaction?id=${invoice}`, "hospital"]) {
    await tab.open(url);
    await tab.waitForText("<img id=injected");
  }
  await search(tab, MARKUP + LONG_WORD);
  await inspect(tab);

  const [orderer] = settings.orderers;
  const showsArgument = async (admin) => {
    await admin.open("transaction?channel=books&block=2&index=0");
    await admin.waitForText("<img id=injected");
  };
  await withTab(orderer, showsArgument, asAdministrator(orderer));
});

// Opens the forms of several actions, and returns the requests that they would send.
async function collectForms(tab, flowId) {
  await tab.logIn("failover");
  const urls = [`flow-action?action=kill&id=${flowId}`, "flows-action?action=kill", "start?flow=cash.Issue"];
  for (const name of [/^Hand over/, /^Prefer/, /^Drain/]) urls.push(await tab.link(name).getAttribute("href"));
  const forms = [];
  for (const url of urls) {
    await tab.open(url);
    if (url.startsWith("start")) {
      await tab.page.getByLabel("Amount").fill("1");
      await tab.page.getByLabel("Currency").fill("CHF");
    }
    const read = (form) => ({ url: form.action, fields: Object.fromEntries(new FormData(form)) });
    forms.push(await tab.page.$eval("main form", read));
  }
  return forms;
}

async function assertForbidden(tab, { url, fields }, csrf, reason) {
  const response = await tab.page.request.post(url, { form: { ...fields, csrf } });
  assert.equal(response.status(), 403, url);
  assert.match(await response.text(), reason);
}

nodeStep("a read-only user and forged requests change nothing", async (admin, { hospitalised }) => {
  const active = await instanceWithRole("active");
  const forms = await collectForms(admin, hospitalised.flowId);
  await withTab(settings.balancer, async (viewer) => {
    await viewer.logIn("./", "viewer");
    for (const url of ["./", "failover", "flows", "hospital", `flow?id=${hospitalised.flowId}`, "ledger"]) {
      await viewer.open(url);
      assert.equal(await viewer.page.locator("a[href*='-action'], a[href^=start]").count(), 0, url);
    }
    const token = await viewer.page.locator("[name=csrf]").inputValue();
    for (const form of forms) {
      await assertForbidden(viewer, form, token, /permission/);
      await assertForbidden(admin, form, token, /CSRF token/);
      await assertForbidden(admin, form, "", /CSRF token/);
    }
  });

  // Another port is the same site, so the browser sends the cookie. Even the token is correct.
  const [{ url, fields }] = forms;
  const html = `<link rel="icon" href="data:,"><form method="post" action="${url}">
    <input name="csrf" value="${fields.csrf}"><button>Win</button></form>`;
  await withServer(
    (_, response) => response.setHeader("Content-Type", "text/html").end(html),
    async (attacker) => {
      await admin.page.goto(attacker);
      assert.match(admin.problems.pop(), /^external request/);
      admin.expectNetworkError(url, 403);
      await admin.follow(admin.button("Win"));
      await admin.waitForText("sent from another site");
    },
  );

  assert.equal((await api("PartyB", `flows/${hospitalised.flowId}`)).state, "hospitalised");
  assert.equal(await instanceWithRole("active"), active);
  await admin.open("ledger");
  assert.doesNotMatch(await admin.page.innerText("main"), /CHF/);
});

nodeStep("the keyboard is enough", async (tab) => {
  const { page, page: { keyboard } } = tab;
  const hasFocus = (locator) => locator.evaluate((element) => element === document.activeElement);
  const tabTo = async (locator) => {
    for (let presses = 0; !(await hasFocus(locator)); presses++) {
      assert(presses < 50, `Tab does not reach ${locator}`);
      await keyboard.press("Tab");
    }
    assert.notEqual(await locator.evaluate((element) => getComputedStyle(element).outlineStyle), "none");
  };
  const fillIn = async (fields) => {
    for (const [label, text] of Object.entries(fields)) {
      await tabTo(page.getByLabel(label).first());
      await keyboard.type(text);
    }
  };
  await tab.open("failover");
  await page.locator("input:focus").waitFor();
  await fillIn({ "User name": "demo", "Password": "demo" });
  await tab.enter();

  await tabTo(tab.link("Skip to content"));
  await keyboard.press("Enter");
  await page.locator("main:focus").waitFor();
  await tabTo(tab.link(/^Drain/));
  const before = await page.innerHTML("#failover");
  await until("the page updates", async () => (await page.innerHTML("#failover")) !== before);
  assert(await hasFocus(tab.link(/^Drain/)), "the update has moved the focus");
  await tab.enter();

  await tabTo(tab.button("Theme"));
  await keyboard.press("Space");
  for (const link of ["Flows", "Start a flow", /^cash\.Payment/]) {
    await tabTo(tab.link(link));
    await tab.enter();
  }
  assert.equal(await page.getAttribute("html", "data-theme"), "dark");
  await tab.display("dark", PHONE);
  await fillIn({ Amount: "many", Currency: "GBP", Recipient: "O=PartyA" });
  await tabTo(tab.button("Start flow"));
  tab.expectNetworkError("start", 400);
  await keyboard.press("Enter");
  await tab.waitForText("is not an amount", "main [role=alert]");
  assert(await hasFocus(page.getByLabel("Amount").first()), "the invalid field lacks the focus");
  assert((await page.getByRole("alert").boundingBox()).y >= 0, "the error is above the viewport");
  await keyboard.press("Control+A");
  await fillIn({ Amount: "4" });
  await tab.enter();
  await tab.waitForText("Completed", "h1");
});

step("every node page is accessible and fits", (data) => visitNodePages(data, inspect));

step("every orderer page is accessible and fits", async () => {
  await control(`restart-orderer ${await leadingOrderer()}`);
  await visitOrdererPages(inspect);
});

step("the network operator's page is accessible and fits", () => visitNetworkServicesPages(inspect));

main(async () => {
  const selected = steps.filter(({ name }) => name.match(process.env.TEST_STEPS ?? ""));
  assert(selected.length > 0, "TEST_STEPS matches no step");
  const data = await createData();
  for (const { name, run } of selected) {
    const startedAt = Date.now();
    const error = await run(data).then(() => null, (failure) => failure);
    console.error(`${error ? "FAILED" : "ok"}: ${name} (${Date.now() - startedAt} ms)`, error ?? "");
    if (error) process.exitCode = 1;
  }
});
