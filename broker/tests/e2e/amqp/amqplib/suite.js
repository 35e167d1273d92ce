// Tests of what amqplib does differently from other clients: its field types, pipelining, flow control and recovery.

const assert = require('node:assert/strict');
const { randomBytes, randomUUID } = require('node:crypto');
const { once } = require('node:events');
const { test } = require('node:test');
const { setTimeout: sleep } = require('node:timers/promises');
const amqp = require('amqplib');

const { AMQP_URL, AMQP_USER, AMQP_PASSWORD, MANAGEMENT_URL } = process.env;
// It is generous because machines can be busy.
const TIMEOUT_MS = 90_000;

/** Defines a test that gets a confirm channel and a durable queue of its own. */
function queueTest(name, body, { query = '', queueArguments = {} } = {}) {
  test(name, { timeout: TIMEOUT_MS }, async (t) => {
    const connection = await amqp.connect(AMQP_URL + query);
    const queue = `amqplib-${randomUUID()}`;
    t.after(async () => {
      await (await connection.createChannel()).deleteQueue(queue);
      await connection.close();
    });
    const channel = await connection.createConfirmChannel();
    await channel.assertQueue(queue, { arguments: queueArguments });
    await body({ t, connection, channel, queue });
  });
}

/** Consumes and acknowledges `count` messages. */
function receive(channel, queue, count, options) {
  const messages = [];
  return new Promise((resolve, reject) => {
    const onMessage = (message) => {
      if (message === null) return;
      channel.ack(message);
      if (messages.push(message) === count) resolve(messages);
    };
    channel.consume(queue, onMessage, options).catch(reject);
  });
}

async function api(method, path) {
  const authorization = `Basic ${btoa(`${AMQP_USER}:${AMQP_PASSWORD}`)}`;
  const response = await fetch(`${MANAGEMENT_URL}/api/${path}`, { method, headers: { authorization } });
  assert.ok(response.ok, `${method} ${path}: ${response.status}`);
  return response;
}

queueTest('properties and every field type survive a round trip', async ({ channel, queue }) => {
  const headers = {
    numbers: [-1, 300, 70_000, 2 ** 40, 1.5],
    text: 'grüße',
    flag: true,
    nothing: null,
    bytes: Buffer.from([0, 255]),
    nested: { list: [{ deep: 'yes' }] },
    time: { '!': 'timestamp', value: 1_700_000_000 },
    price: { '!': 'decimal', value: { places: 2, digits: 1999 } },
  };
  const properties = {
    headers,
    contentType: 'text/plain',
    contentEncoding: 'identity',
    deliveryMode: 2,
    priority: 3,
    correlationId: 'correlation',
    replyTo: 'replies',
    expiration: '600000',
    messageId: 'id',
    timestamp: 1_700_000_001,
    type: 'type',
    userId: AMQP_USER,
    appId: 'app',
    clusterId: undefined,
  };
  channel.sendToQueue(queue, Buffer.alloc(0), properties);
  const [message] = await receive(channel, queue, 1);
  assert.deepEqual({ ...message.properties }, properties);
  assert.equal(message.content.length, 0);
});

queueTest(
  'a large body is split into the 4096-byte frames of older versions',
  async ({ channel, queue }) => {
    const body = randomBytes(1 << 20);
    channel.sendToQueue(queue, body);
    const [message] = await receive(channel, queue, 1);
    assert.ok(message.content.equals(body));
  },
  // RabbitMQ 4.1 and later require 8192.
  { query: `?frameMax=${process.env.BOOTSTRAP ? 4096 : 8192}` },
);

for (const type of ['classic', 'quorum', 'stream']) {
  queueTest(
    `a ${type} queue confirms and delivers a burst in order`,
    async ({ channel, queue }) => {
      const bodies = Array.from({ length: 5000 }, (_, number) => `${number}`);
      let confirms = 0;
      for (const body of bodies) {
        const hasRoom = channel.sendToQueue(queue, Buffer.from(body), { persistent: true }, () => confirms++);
        if (!hasRoom) await once(channel, 'drain');
      }
      await channel.waitForConfirms();
      assert.equal(confirms, bodies.length);
      await channel.prefetch(200);
      const options = type === 'stream' ? { arguments: { 'x-stream-offset': 'first' } } : {};
      const messages = await receive(channel, queue, bodies.length, options);
      assert.deepEqual(messages.map((message) => `${message.content}`), bodies);
    },
    { queueArguments: { 'x-queue-type': type } },
  );
}

queueTest('frames of many channels are interleaved', async ({ connection, channel, queue }) => {
  const publishers = await Promise.all(Array.from({ length: 20 }, () => connection.createConfirmChannel()));
  publishers.forEach((publisher, number) => publisher.sendToQueue(queue, Buffer.alloc(300_000, number)));
  await Promise.all(publishers.map((publisher) => publisher.waitForConfirms()));
  const bodies = (await receive(channel, queue, 20)).map((message) => message.content).sort(Buffer.compare);
  bodies.forEach((body, number) => assert.ok(body.equals(Buffer.alloc(300_000, number))));
});

queueTest('a return precedes its confirm', async ({ channel }) => {
  const returns = [];
  channel.on('return', (message) => returns.push(message.fields.replyText));
  channel.sendToQueue(randomUUID(), Buffer.from('lost'), { mandatory: true });
  await channel.waitForConfirms();
  assert.deepEqual(returns, ['NO_ROUTE']);
});

queueTest(
  'a full queue fails waitForConfirms',
  async ({ channel, queue }) => {
    channel.sendToQueue(queue, Buffer.from('fits'));
    await channel.waitForConfirms();
    channel.sendToQueue(queue, Buffer.from('overflows'));
    await assert.rejects(channel.waitForConfirms(), /nacked/);
  },
  { queueArguments: { 'x-max-length': 1, 'x-overflow': 'reject-publish' } },
);

queueTest('a channel error leaves the connection usable', async ({ connection, channel, queue }) => {
  const failed = once(channel, 'error');
  await assert.rejects(channel.assertQueue(queue, { durable: false }), /inequivalent arg 'durable'/);
  const [{ code, classId, methodId }] = await failed;
  assert.deepEqual([code, classId, methodId], [406, 50, 10]);
  assert.equal((await (await connection.createChannel()).checkQueue(queue)).queue, queue);
});

queueTest('deleting a queue cancels its consumer', async ({ channel, queue }) => {
  const delivery = new Promise((resolve) => channel.consume(queue, resolve));
  await channel.deleteQueue(queue);
  assert.equal(await delivery, null);
});

queueTest('a consumer recovers after an operator closes its connection', async ({ t, channel, queue }) => {
  let onMessage;
  const nextMessage = () => new Promise((resolve) => (onMessage = resolve));
  const setup = async (model) => (await model.createChannel()).consume(queue, (message) => onMessage(message));
  const consumer = await amqp.connect(AMQP_URL, { clientProperties: { connection_name: queue }, recovery: { setup } });
  consumer.on('error', () => {});
  t.after(() => consumer.close());
  const first = nextMessage();
  channel.sendToQueue(queue, Buffer.from('unacknowledged'));
  assert.equal((await first).fields.redelivered, false);

  let listed;
  while (!listed) {
    await sleep(100, null, { signal: t.signal });
    const connections = await (await api('GET', 'connections')).json();
    listed = connections.find((each) => each.client_properties?.connection_name === queue);
  }
  const second = nextMessage();
  await api('DELETE', `connections/${encodeURIComponent(listed.name)}`);
  assert.equal((await second).fields.redelivered, true);
});
