import { existsSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import { Holdfast, LockLost } from '../../../../clientsdk/languages/javascript/holdfast.mjs'

const [name, ttl, wait, finish] = process.argv.slice(2)
const now = () => Number(process.hrtime.bigint()) / 1e9
const report = (...words) => console.log(words.join(' '))

async function work(lock) {
  report('granted', now(), lock.token)
  lock.signal.addEventListener('abort', () => report('lost', now(), 'signal', lock.signal.reason.reason))
  try {
    while (!existsSync(finish)) {
      const at = now()
      lock.check()
      report('relies', at)
      await sleep(50)
    }
  } catch (error) {
    report('lost', now(), 'check', error.reason)
  }
  await sleep(300)
  report('stopped', now())
}

try {
  await new Holdfast().withLock(name, { ttlMs: ttl * 1000, waitMs: wait * 1000 }, work)
  report('ended', now(), 'ok')
} catch (error) {
  const outcome = error instanceof LockLost ? 'lost' : error.code === 'lock-timeout' ? 'timeout' : `error ${error}`
  report('ended', now(), outcome)
}
process.stdin.resume()
