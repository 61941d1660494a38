// Drives the console's page in Chromium. mod.rs starts the servers, and passes them as JSON.

const assert = require("node:assert/strict");
const { chromium } = require("playwright-core");

const settings = JSON.parse(process.argv[2]);
const FLAGS = "--disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update --disable-sync";

const see = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();

async function demoShowsTheTrafficMoving(page) {
  await page.goto(settings.demo);
  await see(page, "#graph .module", "billing");
  await see(page, "figure.source .legend", /^1\d\ddeliveries/);
  await see(page, "figure.target .legend", /^1\d\ddeliveries/);
  await see(page, "#traffic .legend", /^[1-9]\d+events\/s/);
  await see(page, "#cutover", /ended: published \d+, lost 0, duplicated 0, reordered 0/);
  await see(page, ".steps .current", "finished");
}

async function deadLettersAreText(page) {
  let readings = 0;
  page.on("request", (request) => (readings += request.url().endsWith("/dead-letters")));
  await page.goto(settings.url);
  await see(page, "#consumers tr", /console\.audit\s*no subscriber/);
  await see(page, ".notice.bad p", /^critical/);
  await see(page, "#servers td", "nats-server");
  await page.getByText("Read dead letters").click();
  await page.locator(".summary").click();
  await see(page, ".summary", "<img src=x onerror=alert()>");
  await see(page, "pre", "<img src=x onerror=alert()>'; touch pwned #\\u{202e}");
  assert.equal(await page.locator("img").count(), 0);
  assert.match(await page.locator(".command code").textContent(), /^mesh dlq replay --group [0-9a-f]{12} --mesh '[^']*'$/);
  await page.waitForResponse("**/snapshot");
  await page.waitForResponse("**/snapshot");
  assert.equal(readings, 1);
}

async function outagesHideTheFigures(page) {
  const expectOnly = async (title) => {
    await see(page, "#state", title);
    assert.equal(await page.locator(".tile, .card").count(), 0);
  };
  process.kill(settings.brokerPid, "SIGSTOP");
  await expectOnly(/No answer|Bus unavailable/);
  process.kill(settings.brokerPid, "SIGCONT");
  await see(page, ".tile", "Backlog");
  process.kill(settings.brokerPid, "SIGKILL");
  await expectOnly("Bus unavailable");
  await page.goto(`${settings.url}0`);
  await expectOnly("Wrong token");
  process.kill(settings.consolePid, "SIGKILL");
  await expectOnly("Console stopped");
}

async function main() {
  const options = { executablePath: settings.chromium, args: FLAGS.split(" "), chromiumSandbox: process.getuid() !== 0 };
  const browser = await chromium.launch(options);
  try {
    const page = await browser.newPage();
    page.setDefaultTimeout(120_000);
    const problems = [];
    page.on("pageerror", (error) => problems.push(error.stack));
    page.on("dialog", (dialog) => problems.push(dialog.type()));
    page.on("console", (message) => /Security Policy/.test(message.text()) && problems.push(message.text()));
    await demoShowsTheTrafficMoving(page);
    await deadLettersAreText(page);
    await outagesHideTheFigures(page);
    assert.deepEqual(problems, []);
  } finally {
    await browser.close();
  }
}

main();
