import { once } from 'node:events'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { Holdfast, LockLost } from '../../../../clientsdk/languages/javascript/holdfast.mjs'

const [action, name, ...args] = process.argv.slice(2)
const holdfast = new Holdfast()

async function checkpoint() {
  const leadership = await holdfast.campaign(name, { ttlMs: 60_000, mayBlock: false })
  console.log(`leading ${leadership.token}`)
  const commands = {
    load: async () => `x${Buffer.from(await leadership.loadCheckpoint()).toString('hex')}`,
    save: (hex) => leadership.saveCheckpoint(Buffer.from(hex, 'hex').toString()),
    invalid: () => leadership.saveCheckpoint('\ud800'),
    race: async () => void (await Promise.all([...'12345'].map((data) => leadership.saveCheckpoint(data)))),
    release: () => leadership.release(),
  }
  const describe = (error) => (error instanceof LockLost && leadership.signal.aborted ? 'lost' : `error ${error.code ?? error}`)
  for await (const line of createInterface({ input: process.stdin })) {
    const [command, argument] = line.split(' x')
    console.log((await commands[command](argument).catch(describe)) ?? 'ok')
  }
}

async function count(leadership) {
  const loaded = Number(await leadership.loadCheckpoint())
  console.log(`loaded ${leadership.token} ${loaded}`)
  for (let value = loaded + 1; value <= loaded + 3; value++) {
    await sleep(20)
    await leadership.saveCheckpoint(String(value))
    console.log(`saved ${leadership.token} ${value}`)
  }
}

try {
  if (action === 'once') {
    const [everyMs, schedule, timezone, retry, ttlMs, waitMs] = args
    const options = { ...(schedule ? { schedule } : { everyMs }), timezone, retry: retry === 'true', ttlMs, waitMs }
    const { ran, running } = await holdfast.once(name, options, async (run) => {
      console.log(`running ${run.token} ${run.windowMs}`)
      await once(process.stdin, 'data')
    })
    console.log(ran ? 'ran' : `skipped ${running}`)
  } else if (action === 'checkpoint') {
    await checkpoint()
  } else if (action === 'count') {
    for (;;) await holdfast.lead(name, { ttlMs: args[0], mayBlock: false }, count).catch((error) => console.log(`failed ${error}`))
  } else {
    await holdfast.lead(name, { value: args[0], ttlMs: args[1], mayBlock: false }, async (leadership) => {
      console.log(`leading ${leadership.token}`)
      await once(leadership.signal, 'abort')
    })
  }
} catch (error) {
  console.log(error instanceof LockLost ? 'lost' : `error ${error.code ?? error}\n${error.message}`)
}
