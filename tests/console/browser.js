// Starts Chromium, and records everything that a page must not do.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { AxeBuilder } = require("@axe-core/playwright");
const { chromium } = require("playwright-core");
const { TIMEOUT_MS, adminCertificate, settings } = require("./network");

const DESKTOP = { width: 1360, height: 860 };
const PHONE = { width: 390, height: 800 };

let browser;

function findChromium() {
  const directories = process.env.PATH.split(path.delimiter);
  const candidates = ["chromium", "chromium-browser", "google-chrome"].flatMap((name) =>
    directories.map((directory) => path.join(directory, name)),
  );
  const found = process.env.TEST_CHROMIUM || candidates.find(fs.existsSync);
  assert(found, "Chromium is not on the PATH; run `scripts/prepare browser` or set TEST_CHROMIUM");
  return found;
}

// Runs a script's main function with the browser, and exits.
async function main(run) {
  try {
    browser = await chromium.launch({ executablePath: findChromium() });
    await run();
  } catch (error) {
    console.error(error);
    process.exitCode = 1;
  }
  await browser?.close();
  process.exit();
}

// A page with its own cookies, which may request only URLs below `allowedUrls`.
class Tab {
  problems = [];
  #expectedErrors = [];

  constructor(page, base) {
    this.page = page;
    this.base = base;
    this.allowedUrls = [base];
    page.on("pageerror", (error) => this.report(`uncaught exception: ${error.message}`));
    page.on("console", (message) => {
      if (message.type() !== "error" || this.#isExpected(message)) return;
      this.report(`console error: ${message.text()} (${message.location().url})`);
    });
    page.on("dialog", (dialog) => {
      this.report(`dialog: ${dialog.message()}`);
      return dialog.dismiss();
    });
    page.context().on("request", (request) => {
      const isAllowed = this.allowedUrls.some((prefix) => request.url().startsWith(prefix));
      if (!isAllowed) this.report(`external request: ${request.url()}`);
    });
  }

  report(problem) {
    this.problems.push(`${problem} on ${this.page.url()}`);
  }

  // Chromium logs every failed request as an error. This allows those for the page `name` whose
  // reason matches a pattern, or is an HTTP status.
  expectNetworkError(name, reason) {
    const pattern = reason instanceof RegExp ? reason : new RegExp(`status of ${reason} `);
    this.#expectedErrors.push({ url: new URL(name, this.base).href.split("?")[0], pattern });
  }

  #isExpected(message) {
    const [text, source] = [message.text(), message.location().url.split("?")[0]];
    const matches = ({ url, pattern }) => url === source && pattern.test(text);
    return text.startsWith("Failed to load resource") && this.#expectedErrors.some(matches);
  }

  async open(url, status = 200) {
    if (status !== 200) this.expectNetworkError(url, status);
    const response = await this.page.goto(new URL(url, this.base).href);
    assert.equal(response.status(), status, `status ${response.status()} from ${url}`);
  }

  // Logs in as a user whose password is its name, and opens `url`.
  async logIn(url = "./", user = "demo") {
    await this.open(url);
    await this.page.getByLabel("User name").fill(user);
    await this.page.getByLabel("Password").fill(user);
    await this.follow(this.button("Log in"));
  }

  link(name) {
    return this.page.getByRole("link", { name, exact: true }).first();
  }

  button(name) {
    return this.page.getByRole("button", { name, exact: true });
  }

  // Clicks an element and waits for the next page.
  async follow(locator) {
    await Promise.all([this.page.waitForEvent("load"), locator.click()]);
  }

  // Presses Enter and waits for the next page.
  async enter() {
    await Promise.all([this.page.waitForEvent("load"), this.page.keyboard.press("Enter")]);
  }

  async waitForText(text, selector = "main") {
    await this.page.locator(selector).filter({ hasText: text }).first().waitFor();
  }

  async display(theme, size = DESKTOP) {
    await this.page.emulateMedia({ colorScheme: theme });
    await this.page.setViewportSize(size);
    // The page receives both events before the next frame.
    await this.page.evaluate(() => new Promise(requestAnimationFrame));
    await this.page.locator(`html[data-theme=${theme}]`).waitFor();
  }

  // Checks accessibility and width. The themes differ only in colour, so two of the four
  // combinations cover both themes and both layouts.
  async inspect() {
    for (const [theme, size] of [["dark", PHONE], ["light", DESKTOP]]) {
      await this.display(theme, size);
      const width = await this.page.evaluate(() => document.documentElement.scrollWidth);
      if (width > size.width) this.report(`overflow: ${width} px instead of ${size.width} px`);
      // The default mode opens another page for each run, which only frames need.
      const axe = new AxeBuilder({ page: this.page }).setLegacyMode();
      const { violations } = await axe.options({ resultTypes: ["violations"], preload: false }).analyze();
      for (const { id, impact, nodes } of violations) {
        if (impact !== "serious" && impact !== "critical") continue;
        this.report(`axe: ${id} (${theme}): ${nodes[0].html} ${nodes[0].failureSummary}`);
      }
    }
  }

  screenshot(file, { fullPage = true } = {}) {
    // Hiding the caret would need an inline style.
    return this.page.screenshot({ path: file, fullPage, caret: "initial" });
  }
}

// Runs `use` with a new tab, and fails if the tab has recorded a problem. `options` are those of a
// Playwright context.
async function withTab(base, use, options = {}) {
  const context = await browser.newContext({ viewport: DESKTOP, ignoreHTTPSErrors: true, ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  const tab = new Tab(await context.newPage(), base);
  await context.exposeFunction("reportViolation", (directive) => tab.report(`CSP violation: ${directive}`));
  await context.addInitScript(() => {
    addEventListener("securitypolicyviolation", (event) => reportViolation(event.violatedDirective));
  });
  try {
    await use(tab);
  } catch (error) {
    const file = path.join(settings.directory, `failure-${Date.now()}.png`);
    await tab.screenshot(file).catch(console.error);
    tab.report(`${error.stack}\n${error.cause ?? ""}\nsaved ${file}`);
  }
  await context.close();
  if (tab.problems.length > 0) throw new Error(tab.problems.join("\n"));
}

// Returns the options of a tab that presents the administrator's certificate to an orderer.
const asAdministrator = (base) => ({ clientCertificates: [{ origin: new URL(base).origin, ...adminCertificate }] });

module.exports = { DESKTOP, PHONE, asAdministrator, main, withTab };
