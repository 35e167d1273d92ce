// The patterns of RabbitMQ's tutorials.
const assert = require('node:assert/strict');
const { randomUUID } = require('node:crypto');
const { EventEmitter, on, once } = require('node:events');
const { afterEach, beforeEach, test } = require('node:test');
const amqp = require('amqplib');

let cleanups;
let publisher;

beforeEach(async () => {
  cleanups = [];
  publisher = await openChannel();
});

afterEach(async () => {
  for (const cleanup of cleanups.reverse()) await cleanup();
});

async function connect() {
  const connection = await amqp.connect(process.env.AMQP_URL);
  cleanups.push(() => connection.close());
  return connection;
}

async function openChannel() {
  return (await connect()).createChannel();
}

async function declareQueue(options = { durable: true }) {
  const { queue } = await publisher.assertQueue(`amqplib-${randomUUID()}`, options);
  cleanups.push(() => publisher.deleteQueue(queue));
  return queue;
}

// Starts a consumer, and returns a function that waits for its next message.
async function consume(channel, queue, options = { noAck: true }) {
  const emitter = new EventEmitter();
  const messages = on(emitter, 'message');
  await channel.consume(queue, (message) => emitter.emit('message', message), options);
  return async () => (await messages.next()).value[0];
}

async function expectBodies(next, bodies) {
  for (const body of bodies) assert.equal((await next()).content.toString(), body);
}

// Publishes each key as its own body. `subscriptions` pairs binding keys with the keys that they receive.
async function checkRouting(type, keys, subscriptions) {
  const { exchange } = await publisher.assertExchange(`amqplib-${randomUUID()}`, type, { durable: false });
  cleanups.push(() => publisher.deleteExchange(exchange));
  const consumers = [];
  for (const [bindings, expected] of subscriptions) {
    const channel = await openChannel();
    const { queue } = await channel.assertQueue('', { exclusive: true });
    for (const binding of [...bindings, 'end']) await channel.bindQueue(queue, exchange, binding);
    consumers.push([await consume(channel, queue), expected]);
  }
  for (const key of [...keys, 'end']) publisher.publish(exchange, key, Buffer.from(key));
  for (const [next, expected] of consumers) await expectBodies(next, [...expected, 'end']);
}

test('hello world', async () => {
  const queue = await declareQueue({ durable: false });
  publisher.sendToQueue(queue, Buffer.from('Hello World!'));
  await expectBodies(await consume(await openChannel(), queue), ['Hello World!']);
});

test('a work queue skips a busy worker and redelivers its task', async () => {
  const queue = await declareQueue();
  const [busy, free] = [await openChannel(), await openChannel()];
  for (const channel of [busy, free]) await channel.prefetch(1);
  for (const task of 'abc') publisher.sendToQueue(queue, Buffer.from(task), { persistent: true });
  await expectBodies(await consume(busy, queue, { noAck: false }), ['a']);
  const next = await consume(free, queue, { noAck: false });
  const work = async (body, redelivered) => {
    const task = await next();
    assert.deepEqual([task.content.toString(), task.fields.redelivered], [body, redelivered]);
    free.ack(task);
  };
  await work('b', false);
  await work('c', false);
  await busy.close();
  await work('a', true);
});

test('publish/subscribe', () =>
  checkRouting('fanout', ['a', 'b'], [
    [[], ['a', 'b']],
    [[], ['a', 'b']],
  ]));

test('routing', () =>
  checkRouting('direct', ['info', 'debug', 'error'], [
    [['error'], ['error']],
    [['info', 'error'], ['info', 'error']],
  ]));

test('topics', () => {
  const keys = ['kern.critical', 'kern.disk.info', 'auth.critical', 'kern', 'auth.info'];
  return checkRouting('topic', keys, [
    [['kern.*'], keys.slice(0, 1)],
    [['kern.#', '*.critical'], keys.slice(0, 4)],
    [['#'], keys],
  ]);
});

test('RPC', async () => {
  const queue = await declareQueue();
  const [client, server] = [await openChannel(), await openChannel()];
  await server.consume(queue, (request) => {
    const { replyTo, correlationId } = request.properties;
    server.sendToQueue(replyTo, Buffer.from(String(Number(request.content) ** 2)), { correlationId });
    server.ack(request);
  });
  const { queue: replyTo } = await client.assertQueue('', { exclusive: true });
  const next = await consume(client, replyTo);
  for (let number = 0; number < 5; number++) {
    const correlationId = randomUUID();
    client.sendToQueue(queue, Buffer.from(String(number)), { replyTo, correlationId });
    const reply = await next();
    assert.deepEqual([reply.properties.correlationId, Number(reply.content)], [correlationId, number ** 2]);
  }
});

test('publisher confirms', async () => {
  const queue = await declareQueue();
  const channel = await (await connect()).createConfirmChannel();
  const bodies = Array.from({ length: 500 }, (_, number) => String(number));
  for (const body of bodies) channel.sendToQueue(queue, Buffer.from(body), { persistent: true });
  const returned = once(channel, 'return');
  channel.sendToQueue(randomUUID(), Buffer.from('lost'), { mandatory: true });
  await channel.waitForConfirms();
  assert.equal((await returned)[0].fields.replyText, 'NO_ROUTE');
  assert.equal((await channel.checkQueue(queue)).messageCount, bodies.length);
  await expectBodies(await consume(await openChannel(), queue), bodies);
});
