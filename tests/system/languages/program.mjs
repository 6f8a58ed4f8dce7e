import { Holdfast, LockLost } from '../../../clientsdk/languages/javascript/holdfast.mjs'

const holdfast = new Holdfast()
const [ttl, ...names] = process.argv.slice(2)
const last = names.pop()
const options = { ttlMs: ttl * 1000, waitMs: 600_000 }

for (const name of names) {
  try {
    await holdfast.withLock(name, options, async (lock) => {
      console.log('held', lock.token)
      await new Promise((resolve) => lock.signal.addEventListener('abort', resolve))
    })
  } catch (error) {
    if (!(error instanceof LockLost)) throw error
    console.log('lost')
  }
}
await holdfast.withLock(last, options, (lock) => console.log('held', lock.token))
console.log('released')
