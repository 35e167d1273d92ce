// Tests of rhea, the client for Node.js. other_clients.py runs them.
const assert = require('node:assert/strict');
const { randomBytes } = require('node:crypto');
const { on, once } = require('node:events');
const { readFileSync } = require('node:fs');
const { test } = require('node:test');
const rhea = require('rhea');

const { AMQP_USER: username, AMQP_PASSWORD: password, CA_FILE, QUEUE } = process.env;
const { hostname: host, port } = new URL(process.env.URL);
const tls = CA_FILE ? { transport: 'tls', ca: readFileSync(CA_FILE), servername: '' } : {};
let queues = 0;

/** Runs `body` with a connection that is not open yet, so that the client pipelines its first frames. */
function scenario(name, body) {
  test(name, { timeout: 90_000 }, async (context) => {
    const connection = rhea.create_container().connect({ host, port, username, password, reconnect: false, ...tls });
    context.after(() => connection.socket.destroy());
    await body(connection, QUEUE + queues++);
    connection.close();
    await once(connection, 'connection_close');
  });
}

async function send(connection, address, message) {
  const sender = connection.open_sender(address);
  await once(sender, 'sendable');
  sender.send(message);
  await once(sender, 'accepted');
}

scenario('a large message arrives unchanged', async (connection, queue) => {
  const body = { list: [1, 'é', null], bytes: randomBytes(1 << 20) };
  const sent = { message_id: 'm', subject: 's', application_properties: { n: 1.5 }, body };
  const receiving = once(connection.open_receiver(queue), 'message');
  await send(connection, queue, sent);
  const [{ message }] = await receiving;
  for (const field in sent) assert.deepEqual(message[field], sent[field]);
});

scenario('a pipeline that exceeds the session window keeps the order', async (connection, queue) => {
  const count = 5000;
  let [sent, received] = [0, 0];
  connection.open_sender(queue).on('sendable', ({ sender }) => {
    while (sender.sendable() && sent < count) sender.send({ body: sent++, durable: true });
  });
  for await (const [{ message }] of on(connection.open_receiver(queue), 'message')) {
    assert.equal(message.body, received++);
    if (received === count) break;
  }
});

scenario('a failed message returns, and a drain ends', async (connection, queue) => {
  await send(connection, queue, { body: 'a' });
  const receiver = connection.open_receiver({ source: queue, autoaccept: false, credit_window: 0 });
  receiver.add_credit(5);
  (await once(receiver, 'message'))[0].delivery.modified({ delivery_failed: true });
  const [{ message, delivery }] = await once(receiver, 'message');
  assert.deepEqual([message.body, message.delivery_count], ['a', 1]);
  delivery.accept();
  receiver.drain_credit();
  await once(receiver, 'receiver_drained');
  assert.equal(receiver.credit, 0);
});

scenario('a refused link leaves the session usable', async (connection, queue) => {
  const [{ sender }] = await once(connection.open_sender('/queues/missing'), 'sender_error');
  assert.equal(sender.error.condition, 'amqp:not-found');
  await send(connection, { target: {} }, { to: queue, body: 'a' });
});
