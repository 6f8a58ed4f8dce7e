import { createInterface } from 'node:readline'
import { Holdfast } from '../../../clientsdk/languages/javascript/holdfast.mjs'

const holdfast = new Holdfast()
const options = { ttlMs: 120_000, waitMs: 240_000, mayBlock: process.argv.includes('may-block') }

for await (const line of createInterface({ input: process.stdin })) {
  const [threads, count, name] = line.split(' ')
  await Promise.all(Array.from({ length: threads }, async (_, thread) => {
    for (let i = 0; i < count; i++) {
      await holdfast.withLock(`${name}/${thread}`, options, () => {}).catch((error) => console.log(error.reason ?? error))
    }
  }))
  console.log('done')
}
