// Tests a broker with ali-ons, a client in pure JavaScript. ../other_clients.py sets the variables, and creates a topic
// with four queues for each scenario.
"use strict";

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Consumer, Message, Producer } = require("ali-ons");

const TIMEOUT_MS = 90_000;
const { SUITE_PREFIX, SUITE_NAME_SERVERS, SUITE_USER, SUITE_SECRET } = process.env;
const options = {
  nameSrv: SUITE_NAME_SERVERS.split(";"),
  accessKey: SUITE_USER,
  secretKey: SUITE_SECRET,
  // It would only discover name servers.
  httpclient: {},
  logger: { debug() {}, info() {}, warn() {}, error() {} },
  sendMsgTimeout: TIMEOUT_MS,
};
const report = (error) => console.error(error.message);

/** Returns the first `count` deliveries. The first delivery of the body "flaky" fails. */
async function receive(name, expression, count) {
  const consumer = new Consumer({ ...options, consumerGroup: name, consumeFromWhere: "CONSUME_FROM_FIRST_OFFSET" });
  const received = [];
  consumer.on("error", report).subscribe(name, expression, async ({ body, msgId, reconsumeTimes }) => {
    received.push({ body: String(body), msgId, reconsumeTimes });
    return String(body) === "flaky" && reconsumeTimes === 0 ? Consumer.ACTION_RETRY : undefined;
  });
  for (const start = Date.now(); received.length < count; await sleep(100)) {
    assert.ok(Date.now() - start < TIMEOUT_MS, `${name} received only ${received.length} messages`);
  }
  return received;
}

async function testTags(name, producer) {
  const compressed = "compressed ".repeat(1000);
  for (const [tag, body] of Object.entries({ other: "skipped", paid: compressed, sent: "été" })) {
    await producer.send(new Message(name, tag, body));
  }
  const received = await receive(name, "paid || sent", 2);
  assert.deepEqual(received.map(({ body }) => body).sort(), [compressed, "été"]);
}

// The client keeps commitLogOffset in a floating-point number, from which it derives message IDs and retries.
async function testRetry(name, producer) {
  for (const body of [..."abcdefgh", "flaky"]) {
    await producer.send(new Message(name, "plain", body));
  }
  const received = await receive(name, "*", 10);
  assert.equal(new Set(received.map(({ msgId }) => msgId)).size, 10);
  assert.equal(received.find(({ reconsumeTimes }) => reconsumeTimes === 1).body, "flaky");
}

async function main() {
  const producer = new Producer({ ...options, producerGroup: SUITE_PREFIX }).on("error", report);
  await producer.ready();
  await Promise.all([testTags, testRetry].map((test) => test(`${SUITE_PREFIX}-${test.name}`, producer)));
  process.exit(0);
}

main();
