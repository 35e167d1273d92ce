'use strict'

let passed = 0

/** Runs one named check. A failure prints its cause and exits. */
async function check(name, body) {
  const start = Date.now()
  try {
    await body()
  } catch (cause) {
    console.log(`FAIL ${name}`)
    console.log(cause)
    console.log(`${passed} passed, 1 failed`)
    process.exit(1)
  }
  passed++
  console.log(`ok   ${name} (${Date.now() - start} ms)`)
}

function close() {
  console.log(`${passed} passed, 0 failed`)
}

/** Asserts that the promise rejects with the given Kafka error type. */
async function assertFails(type, what, promise) {
  try {
    await promise
  } catch (error) {
    const types = [error, error.cause, ...(error.errors || [])].filter(Boolean).map(e => e.type)
    if (!types.includes(type)) throw new Error(`${what}: expected ${type}, got ${types} ${error.message}`)
    return
  }
  throw new Error(`${what}: expected ${type}, got success`)
}

module.exports = { check, close, assertFails }
