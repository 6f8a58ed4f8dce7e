import { once } from 'node:events'
import { Holdfast, LockLost } from '../../../../clientsdk/languages/javascript/holdfast.mjs'

const [action, name, ...args] = process.argv.slice(2)
const holdfast = new Holdfast()

try {
  if (action === 'once') {
    const [everyMs, schedule, timezone, retry, ttlMs, waitMs] = args
    const options = { ...(schedule ? { schedule } : { everyMs }), timezone, retry: retry === 'true', ttlMs, waitMs }
    const { ran, running } = await holdfast.once(name, options, async (run) => {
      console.log(`running ${run.token} ${run.windowMs}`)
      await once(process.stdin, 'data')
    })
    console.log(ran ? 'ran' : `skipped ${running}`)
  } else {
    await holdfast.lead(name, { value: args[0], ttlMs: args[1], mayBlock: false }, async (leadership) => {
      console.log(`leading ${leadership.token}`)
      await once(leadership.signal, 'abort')
    })
  }
} catch (error) {
  console.log(error instanceof LockLost ? 'lost' : `error ${error.code ?? error}\n${error.message}`)
}
