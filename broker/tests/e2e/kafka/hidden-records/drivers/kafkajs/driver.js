// The driver for KafkaJS. See ../../suite.py for the interface.
'use strict'

const fs = require('node:fs')
const { Kafka, logLevel, CompressionTypes, CompressionCodecs } = require('kafkajs')

const { BOOTSTRAP, CA_FILE, CLIENT_ID, ISOLATION, RACK } = process.env

const decoder = decompress => () => ({ decompress: async bytes => Buffer.from(decompress(bytes)) })
CompressionCodecs[CompressionTypes.Snappy] = require('kafkajs-snappy')
CompressionCodecs[CompressionTypes.LZ4] = decoder(require('lz4js').decompress)
CompressionCodecs[CompressionTypes.ZSTD] = decoder(require('fzstd').decompress)

const kafka = new Kafka({
  clientId: CLIENT_ID,
  brokers: [BOOTSTRAP],
  ...(CA_FILE && {
    ssl: { ca: fs.readFileSync(CA_FILE) },
    sasl: { mechanism: 'scram-sha-256', username: 'suite', password: 'secret' },
  }),
  logLevel: logLevel.ERROR,
  logCreator: () => entry => console.error(`kafkajs: ${entry.log.message}`),
})

async function consume(...topics) {
  const readUncommitted = ISOLATION === 'read_uncommitted'
  const consumer = kafka.consumer({ groupId: CLIENT_ID, readUncommitted, rackId: RACK, maxWaitTimeInMs: 500 })
  process.on('SIGTERM', () => consumer.disconnect().then(() => process.exit()))
  await consumer.subscribe({ topics, fromBeginning: true })
  await consumer.run({
    autoCommitInterval: 1000,
    eachMessage: async ({ topic, message }) => console.log(`${topic} ${message.offset} ${message.key}`),
  })
}

async function produce(topic, ...delays) {
  const producer = kafka.producer({ idempotent: true })
  await producer.connect()
  for (const [index, delay] of delays.entries()) {
    const messages = [{ key: `${CLIENT_ID}-${index}`, value: 'value', headers: { 'x-delay': delay } }]
    console.log(await producer.send({ topic, messages }).then(() => 'ok', error => `error ${error.message}`))
  }
  await producer.disconnect()
}

const [command, ...args] = process.argv.slice(2)
;({ consume, produce })[command](...args)
