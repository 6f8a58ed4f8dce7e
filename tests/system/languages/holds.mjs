import { createInterface } from 'node:readline'
import { Holdfast } from '../../../clientsdk/languages/javascript/holdfast.mjs'

const holdfast = new Holdfast()
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]()
const options = { ttlMs: 120_000, waitMs: 60_000 }
const job = { ...options, everyMs: 3_600_000 }
const work = () => (console.log('held'), lines.next())
const kinds = {
  lock: (name) => holdfast.withLock(name, options, work),
  shared: (name) => holdfast.withLock(name, { ...options, mode: 'shared' }, work),
  election: (name) => holdfast.lead(name, options, work),
  job: (name) => holdfast.once(name, job, work),
  'job-with-retry': (name) => holdfast.once(name, { ...job, retry: true }, work),
}

for await (const line of lines) {
  const [kind, name] = line.split(' ')
  await kinds[kind](name)
  console.log('released')
}
