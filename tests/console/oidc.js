// Single sign-on and bearer tokens, with a certified OpenID provider. It is at `localhost` and the
// nodes are at 127.0.0.1, so Chromium applies its rules for cross-site cookies.
"use strict";

const assert = require("node:assert/strict");
const crypto = require("node:crypto");
const fs = require("node:fs");
const http = require("node:http");
const https = require("node:https");
const { once } = require("node:events");
const { main, withTab } = require("./browser");
const { api, control, instanceWithRole, settings, until } = require("./network");

const GROUPS = { demo: ["staff", "operators"], vera: ["viewers"], guest: ["staff"] };
const SINGLE_SIGN_ON = "Log in with single sign-on";
const issuer = settings.issuers.PartyB;
let lastIdToken;

// Starts a provider with a new signing key, and returns a function that stops it.
async function startProvider(url) {
  // Only `require` searches NODE_PATH.
  const { Provider } = await import(require.resolve("oidc-provider"));
  const { privateKey } = crypto.generateKeyPairSync("rsa", { modulusLength: 2048 });
  const provider = new Provider(url, {
    clients: [
      { client_id: "console", client_secret: settings.clientSecret, redirect_uris: settings.redirectUrls },
      { client_id: "app", client_secret: "app", grant_types: ["client_credentials"], response_types: [] },
    ],
    jwks: { keys: [privateKey.export({ format: "jwk" })] },
    cookies: { keys: ["test"] },
    pkce: { required: () => true },
    claims: { groups: ["groups"] },
    conformIdTokenClaims: false,
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, groups: GROUPS[sub] }) }),
    features: {
      clientCredentials: { enabled: true },
      resourceIndicators: { getResourceServerInfo: () => ({ scope: "operators", accessTokenFormat: "jwt" }) },
    },
    extraTokenClaims: () => ({ groups: ["operators"] }),
  });
  provider.use(async (context, next) => {
    await next();
    lastIdToken = context.body?.id_token ?? lastIdToken;
    // The provider's pages would load a font from the internet.
    if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/g, "");
    if (context.path === "/favicon.ico") context.status = 204;
  });
  const read = (name) => fs.readFileSync(`${settings.directory}/${name}`);
  const tls = { cert: read("provider.crt"), key: read("provider.key") };
  const server = url.startsWith("https") ? https.createServer(tls) : http.createServer();
  await once(server.on("request", provider.callback()).listen(new URL(url).port, "127.0.0.1"), "listening");
  return () => new Promise((resolve) => server.close(resolve).closeAllConnections());
}

async function accessToken(tab, party, resource = `urn:quorate:${party}`) {
  const response = await tab.page.request.post(`${settings.issuers[party]}/token`, {
    headers: { Authorization: `Basic ${btoa("app:app")}` },
    form: { grant_type: "client_credentials", scope: "operators", resource },
    maxRetries: 2,
  });
  assert(response.ok(), await response.text());
  return (await response.json()).access_token;
}

// Makes a request without the browser's cookies. Returns the status, the challenge and the body.
async function request(path, headers, { base = settings.balancer, ...options } = {}) {
  const response = await fetch(new URL(path, base), { headers, redirect: "manual", ...options });
  return `${response.status} ${response.headers.get("www-authenticate")} ${await response.text()}`;
}

const bearer = (token) => ({ Authorization: `Bearer ${token}` });
const isAccepted = async (token, base) => /^200/.test(await request("/api/v1/node", bearer(token), { base }));

async function openProvider(tab, page = "./") {
  await tab.open(page);
  await tab.follow(tab.link(SINGLE_SIGN_ON));
}

async function signIn(tab, user) {
  await tab.page.locator("[name=login]").fill(user);
  await tab.page.locator("[name=password]").fill("any");
  await tab.follow(tab.button("Sign-in"));
  await tab.button("Continue").click();
}

async function step(name, run, base = settings.balancer) {
  await withTab(base, (tab) => {
    tab.allowedUrls.push(issuer);
    return run(tab);
  });
  console.error(`ok: ${name}`);
}

// The provider's notices must not reach standard output, which carries the requests to the test.
console.info = console.error;

main(async () => {
  await until("the load balancer is ready", () => api("PartyB", "node"));

  await step("passwords work while the provider has never been available", async (tab) => {
    tab.expectNetworkError("oidc-login", 502);
    await openProvider(tab);
    await tab.waitForText("the OIDC provider is unavailable");
    await tab.logIn();
    await tab.waitForText("demo", ".account");
  });

  const stopProvider = await startProvider(issuer);
  await startProvider(settings.issuers.PartyA);

  await step("the API and the console accept access tokens", async (tab) => {
    const [token, ofPartyA] = [await accessToken(tab, "PartyB"), await accessToken(tab, "PartyA")];
    await until("PartyB has the keys", () => isAccepted(token));
    await until("PartyA has the keys", () => isAccepted(ofPartyA, settings.nodes.PartyA.web));
    assert.match(await request("flows", bearer(token)), /^200.*oidc:app/s);
    assert.match(await request("start", bearer(token), { method: "POST" }), /^403.*CSRF token/s);
    const other = bearer(await accessToken(tab, "PartyB", "urn:other"));
    assert.match(await request("/api/v1/node", other), /^401 Bearer .*not for the audience/);
    assert.match(await request("flows", other), /^401.*not for the audience/s);
  });

  await step("a login continues on another instance, and ends at logout", async (tab) => {
    await openProvider(tab, "start?flow=cash.Issue");
    const [active, standby] = [await instanceWithRole("active"), await instanceWithRole("standby")];
    const token = await accessToken(tab, "PartyB");
    await control(`kill ${active}`);
    await until(`${standby} has taken over`, () => isAccepted(token));
    await signIn(tab, "demo");
    await tab.waitForText("oidc:demo", ".account");
    assert.equal(tab.page.url(), `${settings.balancer}start?flow=cash.Issue`);
    await tab.page.getByLabel("Amount").fill("5");
    await tab.page.getByLabel("Currency").fill("GBP");
    await tab.follow(tab.button("Start flow"));
    await tab.waitForText("oidc:demo");
    assert.match(await request("/api/v1/node", bearer(lastIdToken)), /^401.*not for the audience/);

    const session = (await tab.page.context().cookies()).find(({ name }) => name.endsWith("-session"));
    assert.equal(session.sameSite, "Strict");
    const copy = { Cookie: `${session.name}=${session.value}` };
    assert.match(await request("./", copy), /^200/);
    await tab.follow(tab.button("Log out"));
    assert.match(await request("./", copy), /^303/);
    await tab.inspect();
    await tab.follow(tab.link("log out of single sign-on"));
    await tab.follow(tab.button("Yes, sign me out"));
    await openProvider(tab);
    await tab.button("Sign-in").waitFor();
    await control(`start ${active}`);
  });

  const standby = settings.nodes[await instanceWithRole("standby")].operations;
  await step("a standby logs users in with the permissions of their roles", async (tab) => {
    await openProvider(tab);
    await signIn(tab, "vera");
    await tab.waitForText("oidc:vera", ".account");
    await tab.open("failover", 403);
    await tab.waitForText("lacks the permission");
  }, standby);

  await step("a user without a role is refused", async (tab) => {
    tab.expectNetworkError("oidc-callback", 403);
    await openProvider(tab);
    await signIn(tab, "guest");
    await tab.waitForText("has no role on this node");
    assert.match(await request(tab.page.url()), /^401.*not started in this browser/s);
  });

  const refusals = { state: "belongs to another login", nonce: "nonce of this login", code_challenge: "invalid_grant" };
  for (const [parameter, reason] of Object.entries(refusals)) {
    await step(`a response for another ${parameter} is refused`, async (tab) => {
      const redirect = await tab.page.request.get(`${settings.balancer}oidc-login`, { maxRedirects: 0 });
      const url = new URL(redirect.headers().location);
      url.searchParams.set(parameter, "a".repeat(43));
      tab.expectNetworkError("oidc-callback", 401);
      await tab.open(url.href);
      await signIn(tab, "demo");
      await tab.waitForText(reason);
    });
  }

  await step("sessions and tokens outlast an outage, and keys rotate", async (tab) => {
    await tab.open("oidc-login?next=//example.com");
    await signIn(tab, "demo");
    await tab.page.waitForURL(settings.balancer);
    const old = await accessToken(tab, "PartyB");
    await stopProvider();
    assert(await isAccepted(old));
    await tab.open("flows");
    await tab.waitForText("oidc:demo", ".account");
    await startProvider(issuer);
    const rotated = await accessToken(tab, "PartyB");
    await until("the new key is accepted", () => isAccepted(rotated));
    assert.match(await request("/api/v1/node", bearer(old)), /^401.*no valid signature/);
  });
});
