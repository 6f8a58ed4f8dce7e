import { existsSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import { Holdfast } from './holdfast.mjs'

const [name, ttl, step, finish] = process.argv.slice(2)
const options = { ttlMs: ttl * 1000, waitMs: 600_000 }
if (process.env.MAY_BLOCK === 'false') options.mayBlock = false
if (process.env.LIMIT_STEPS) options.maxStepMs = step * 1000

await new Holdfast().withLock(name, options, async (lock) => {
  console.log(`held ${lock.token}`)
  if (!process.env.BLOCK) await sleep(300)
  while (!lock.signal.aborted && !existsSync(finish)) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, step * 1000) // This blocks the event loop.
    await sleep(1)
  }
  if (lock.signal.aborted) console.log('lost')
})
console.log('released')
