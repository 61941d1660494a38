// Usage: node check.cjs FILE. Prints the official parser's errors and warnings about an AsyncAPI
// document, and then each operation with the properties of its payloads.
const { readFileSync } = require("node:fs");
const { Parser, DiagnosticSeverity } = require("@asyncapi/parser");

const properties = (message) =>
  Object.entries(message.payload()?.properties() ?? {}).map(([name, it]) => `${name}:${it.type()}`);

new Parser().parse(readFileSync(process.argv[2], "utf8")).then(({ document, diagnostics }) => {
  for (const { severity, message, path } of diagnostics) {
    if (severity <= DiagnosticSeverity.Warning) console.log(`problem: ${message} at ${path}`);
  }
  for (const operation of document?.operations() ?? []) {
    const messages = [...operation.messages(), ...(operation.reply()?.channel().messages() ?? [])];
    console.log([operation.id(), ...messages.flatMap(properties)].join(" "));
  }
});
