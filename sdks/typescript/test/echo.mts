// Returns what `round-trip.test.mts` and its Python twin send, after parsing it and serialising it again.

import { Service } from "meshbus";

const echo = new Service("typescript", { emits: ["seen"] });
echo.on("sender.sent", (data, { schema, headers }) => echo.publish("seen", data, { schema: schema ?? "", headers }));
echo.serve("echo", (input, { headers, context }) => [input, headers, context.baggage]);
await echo.start();
console.log("ready");
