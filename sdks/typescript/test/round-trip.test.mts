// What is sent returns unchanged from each language, or is refused. This needs the three `echo` modules.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";

import * as fc from "fast-check";
import { RawJson, Service } from "meshbus";

const LANGUAGES = ["python", "rust", "typescript"];

type Case = { given: any; arrives?: unknown; isRefused?: boolean };

class Box {
  constructor(readonly content: unknown) {}
}

class Hidden {
  #cents = 1;
  get cents() {
    return this.#cents;
  }
}

const unchanged = (given: unknown): Case => ({ given, arrives: given });

function sometimes(invalid: unknown[], valid: fc.Arbitrary<Case>): fc.Arbitrary<Case> {
  const refused = fc.nat(invalid.length - 1).map((index) => ({ given: invalid[index], isRefused: true }));
  return fc.oneof({ arbitrary: valid, weight: 7 }, refused);
}

function combine(cases: Case[], build: (values: unknown[]) => unknown): Case {
  const [given, arrives] = [cases.map((it) => it.given), cases.map((it) => it.arrives)].map(build);
  return { given, arrives, isRefused: cases.some((it) => it.isRefused) };
}

const text = fc.string({ unit: "binary" });
const scalars: fc.Arbitrary<Case> = fc.oneof(
  fc.oneof(fc.constant(null), fc.boolean(), text, fc.maxSafeInteger()).map(unchanged),
  // Negative zero is the same JSON value as zero.
  fc.double({ noNaN: true, noDefaultInfinity: true }).map((given) => ({ given, arrives: given + 0 })),
  // Rust's `serde_json::Value` holds no integer of more than 64 bits.
  fc.bigInt(-(2n ** 63n), 2n ** 64n - 1n).map((given) => {
    return { given, arrives: Number.isSafeInteger(Number(given)) ? Number(given) : given };
  }),
  fc.date({ noInvalidDate: true }).map((given) => ({ given, arrives: given.toISOString() })),
  fc.constant({ given: { absent: undefined }, arrives: {} }),
);
const notJson = [
  ...[NaN, Infinity, "\ud800", () => {}, Symbol(), [undefined], new Date(NaN), [new RawJson("1")], new Hidden()],
  ...[Object.assign(new Error("a"), { code: 1 }), new Map(), new Set(), /a/, Buffer.from("a"), new Uint8Array(1)],
];
const { values } = fc.letrec<{ values: Case }>((tie) => ({
  values: fc.oneof(
    { maxDepth: 3 },
    sometimes(notJson, scalars),
    fc.array(tie("values"), { maxLength: 3 }).map((items) => combine(items, (values) => values)),
    fc.tuple(fc.oneof(text, fc.constant("__proto__")), tie("values")).map(([key, item]) => {
      return combine([item], ([value]) => ({ [key]: value }));
    }),
    tie("values").map((item) => ({ ...item, given: new Box(item.given), arrives: { content: item.arrives } })),
  ),
}));
const notHeaders = [{ "x-event-id": "a" }, { "x a": "" }, { "x-a": 1 }, { "x-a": "", "X-A": "" }, new Headers(), "x-a"];
const headers = sometimes(
  notHeaders,
  fc.tuple(fc.stringMatching(/^x-a[a-z0-9-]{0,8}$/), text).map(([name, value]) => {
    return { given: { [name.toUpperCase()]: value }, arrives: { [name]: value } };
  }),
);
const members = fc.array(fc.stringMatching(/^[a-z]{1,8}=([a-z+=]|%20){0,8}(;ttl=1)?$/), { maxLength: 3 });
const notBaggage = ["tenant=acme,user=Ann Lee", "user=Zoë", "acme", { tenant: "acme" }, NaN];
const baggage = sometimes(
  notBaggage,
  members.map((it) => unchanged(it.join(",") || null)),
);

test("a value, its options and its context return from each language", async (t) => {
  const sender = new Service("sender", { emits: ["sent"], calls: LANGUAGES.map((language) => `${language}.echo`) });
  const returned = new EventEmitter();
  for (const language of LANGUAGES) sender.on(`${language}.seen`, (_, event) => returned.emit(language, event));
  await sender.start();
  t.after(() => sender.close());

  async function check(value: Case, headers: Case, baggage: Case, schema: string) {
    const options = { headers: headers.given, context: { baggage: baggage.given } };
    const id = randomUUID();
    const publish = () => sender.publish("sent", value.given, { id, schema, ...options });
    const call = (language: string) => sender.request(`${language}.echo`, value.given, options);
    if (value.isRefused || headers.isRefused || baggage.isRefused) {
      await assert.rejects(publish, { kind: "invalid" });
      return await assert.rejects(call("rust"), { kind: "invalid" });
    }
    const expected = [value.arrives, headers.arrives, baggage.arrives];
    const signal = AbortSignal.timeout(60_000);
    const [events] = await Promise.all([Promise.all(LANGUAGES.map((it) => once(returned, it, { signal }))), publish()]);
    for (const [event] of events) {
      assert.deepEqual([event.data, event.headers, event.context.baggage], expected);
      assert.deepEqual([event.causationId, event.schema], [id, schema]);
      assert.deepEqual(await call(event.module), expected);
    }
  }
  for (const [position, examples] of [notJson, notHeaders, notBaggage].entries()) {
    for (const given of examples) {
      const cases = [0, 1, 2].map((it) => (it === position ? { given, isRefused: true } : unchanged(null)));
      await check(cases[0], cases[1], cases[2], "1");
    }
  }
  const schemas = fc.string({ unit: "binary", minLength: 1 });
  const numRuns = Number(process.env.EXAMPLES);
  await fc.assert(fc.asyncProperty(values, headers, baggage, schemas, check), { seed: 1, numRuns });
});
