import { existsSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import { Holdfast, LockLost } from '../../../../clientsdk/languages/javascript/holdfast.mjs'

const [name, ttl, wait, finish, ...flags] = process.argv.slice(2)
const saves = 'PYTEST_SAVES' in process.env
const now = () => Number(process.hrtime.bigint()) / 1e9
const report = (...words) => console.log(words.join(' '))

const resultOfRefusal = (error) => (error instanceof LockLost ? 'refused' : error)

async function work(lock) {
  report('granted', now(), lock.token)
  lock.signal.addEventListener('abort', () => report('lost', now(), 'signal', lock.signal.reason.reason))
  if (saves) {
    const loaded = await lock.loadCheckpoint()
    await lock.saveCheckpoint(String(lock.token))
    report('saved', now(), loaded)
  }
  if (flags.includes('long_call')) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000 * ttl)
    report('returned', now())
  }
  try {
    while (!existsSync(finish)) {
      const at = now()
      lock.check()
      report('relies', at)
      await sleep(50)
    }
  } catch (error) {
    report('lost', now(), 'check', error.reason)
    if (saves) report('saved_late', now(), await lock.saveCheckpoint('late').then(() => 'ok', resultOfRefusal))
  }
  await sleep(300)
  report('stopped', now())
}

function outcomeOf(error) {
  if (error instanceof LockLost) return 'lost'
  if (error.name === 'AbortError') return 'cancelled'
  return error.code === 'lock-timeout' ? 'timeout' : `error ${error}`
}

const interrupt = new AbortController()
process.on('SIGINT', () => interrupt.abort())
const options = { ttlMs: ttl * 1000, waitMs: wait * 1000, signal: interrupt.signal }
if (flags.includes('--nonblocking')) options.mayBlock = false
if (flags.includes('--max-step')) options.maxStepMs = options.ttlMs / 10

try {
  await new Holdfast().withLock(name, options, work)
  report('ended', now(), 'ok')
} catch (error) {
  report('ended', now(), outcomeOf(error))
}
process.stdin.resume()
