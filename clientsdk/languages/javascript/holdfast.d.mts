// The types of holdfast.mjs. Keep the two files in one folder. All durations are in milliseconds.

/** An error response from the service. */
export class HoldfastError extends Error {
  constructor(problem: { code?: string; detail?: string; title?: string })
  /** The stable error code, such as `lock-timeout`. It is missing if the response came from a proxy. */
  readonly code?: string
  readonly detail?: string
  /** The HTTP status. */
  readonly status?: number
  /** Whether the request certainly had no effect. It is false if a `once` may have used up its window. */
  readonly definite?: boolean
  readonly retry_after_ms?: number
  /** For status 429, the name of the quota. */
  readonly quota?: string
  readonly limit?: number
  /** For `token-too-old`, the greatest token that has passed the gate. */
  readonly newest?: number
}

/** A lock that was held has been lost. */
export class LockLost extends HoldfastError {
  constructor(name: string, reason: string, text?: string)
  readonly code: 'lock-lost'
  /** The cause: `stolen`, `forced`, `released`, `expired`, `silent`, or an error code. */
  readonly reason: string
}

export interface WaitOptions {
  /** The length of the lease. The default is 30,000. */
  ttlMs?: number
  /** How long to wait for other holders. It may be `Infinity`. The default is 0. */
  waitMs?: number
  /** How much longer to retry while the service is unavailable. The default is 15,000. */
  patienceMs?: number
  /** Ends the wait, which then rejects with the signal's reason. It has no effect on a lock that is held. */
  signal?: AbortSignal | null
  /** Whether the lock must survive a synchronous step that outlasts the TTL. The default is `true`, for which Node starts
   * a worker thread. With that thread or with `false`, a dead or frozen holder loses the lock within twice the TTL. */
  mayBlock?: boolean
  /** The longest synchronous step that the lock must survive. A dead or frozen holder loses the lock within this time
   * plus twice the TTL, and the client starts no thread. By default, a step may have any length. */
  maxStepMs?: number
}

export type Mode = 'exclusive' | 'shared' | 'permits'

export interface LockOptions extends WaitOptions {
  mode?: Mode
  /** The number of permits to acquire. It requires the mode `permits`. */
  permits?: number
  /** The total number of permits. It requires the mode `permits`. */
  capacity?: number
  /** Up to 1 KiB that other clients see in the lock's state. */
  metadata?: string
  /** How long the lock stays unavailable if the lease expires. */
  lockDelayMs?: number
  /** Whether the lock also excludes the tree locks above and below its name. */
  tree?: boolean
  /** Whether to take the lock from its holders, ahead of all waiters. */
  steal?: boolean
  /** Whether to steal without waiting for the holder to stop. It requires the admin role. */
  now?: boolean
  /** The explanation that the previous holder of a stolen lock receives. */
  reason?: string
}

interface Period {
  /** The length of a window. For 30 or 31 days, use the schedule `@monthly`. */
  everyMs: number
  /** The IANA time zone of your scheduler, whose clocks the windows follow. A period of more than an hour requires it. */
  timezone?: string
  /** How far the windows are shifted. */
  offsetMs?: number
  schedule?: undefined
}

interface Schedule {
  /** A cron expression, such as `0 6 * * mon-fri`. A window begins at each scheduled time. */
  schedule: string
  /** The IANA time zone of the schedule, such as `Europe/Berlin` or `UTC`. */
  timezone: string
  everyMs?: undefined
  offsetMs?: undefined
}

interface RunOptions extends WaitOptions {
  /** How early a call may be and still count for the next window. With a schedule, the default is 30,000, or a tenth of
   * the gap between two times if that is less. */
  toleranceMs?: number
  /** Whether a run that fails may be repeated in the same window. */
  retry?: boolean
  metadata?: string
}

export type OnceOptions = RunOptions & (Period | Schedule)

export type ClaimOptions = WaitOptions & { metadata?: string; lockDelayMs?: number } & (
    | { prefix: string; names?: undefined }
    | { names: readonly string[]; prefix?: undefined }
  )

/** For a campaign, `ttlMs` is 10,000 and `waitMs` is `Infinity` by default. */
export interface CampaignOptions extends WaitOptions {
  /** The value that observers see, such as the leader's address. */
  value?: string
}

export interface Lock {
  readonly name: string
  /** The fencing token, which increases with every holder. */
  readonly token: number
  /** The LockID. */
  readonly id: string
  /** Aborted when the lock is lost, with a `LockLost` as its reason. */
  readonly signal: AbortSignal
  /** Throws `LockLost` unless the lock is known to be held. */
  check(): void
  /** Like `check`, but first reads what the router has sent while the program was busy. */
  confirm(): Promise<void>
  /** Returns the text that this or an earlier holder has saved last, or `''` if there is none. Rejects with the code
   * `not-text` if the data is not UTF-8. */
  loadCheckpoint(): Promise<string>
  /** Replaces the name's checkpoint with up to 1 KiB of text, or deletes it for `''`. The lock must be exclusive. Saves take
   * effect in the order of their calls. After the code `outcome-unknown`, one may take effect, but never after a later one. */
  saveCheckpoint(data: string): Promise<void>
  /** Releases the lock. Call it after a loss, too. */
  release(): Promise<void>
}

export interface Claim extends Lock {
  /** Records that the work has succeeded, and releases the lock. */
  done(): Promise<void>
}

export interface Run extends Claim {
  /** The start of the window, in milliseconds since 1970. */
  readonly windowMs: number
}

export interface Leadership extends Lock {
  /** Replaces the value that observers see. */
  proclaim(value: string): Promise<void>
}

export interface Holder {
  token: number
  mode: Mode
  permits: number
  session_id: string
  metadata: string
  metadata_base64: string
  held_ms: number
  remaining_ms: number
  why: string
  leaving: string
  count: number
  delegated: boolean
  tree: boolean
  key: string
  address: string
  process?: { host: string; pid: number; program: string } | null
  redis_type?: string
  persistent?: boolean
}

export interface LockState {
  name: string
  held: boolean
  holder_count: number
  waiters: number
  capacity: number
  closed_ms: number
  holders: Holder[]
  marks: Record<string, unknown>[]
  /** Only an old router leaves it out. */
  checkpoint?: Checkpoint | null
}

export interface Checkpoint {
  data: string
  /** The data in base64, if it is not UTF-8. */
  data_base64: string
  /** The token of the holder that saved it. */
  token: number
  /** Whether it comes from a backup, so that later saves may be lost. */
  restored: boolean
}

export interface Candidate {
  value: string
  value_base64: string
}

export interface Leader extends Candidate {
  token: number
}

export type Work<Held, Result> = (held: Held) => Result | PromiseLike<Result>

export class Holdfast {
  /** The defaults are `HOLDFAST_HTTP_URL` and `HOLDFAST_API_KEY`. `url` may list several routers, separated by commas. */
  constructor(options?: { url?: string; key?: string })
  /** Runs `work` while the lock is held. Rejects with `LockLost` if it was lost before `work` had ended. */
  withLock<T>(name: string, options: LockOptions | undefined, work: Work<Lock, T>): Promise<T>
  withLock<T>(name: string, work: Work<Lock, T>, options?: LockOptions): Promise<T>
  /** Acquires a lock, which is held until it is released or lost. */
  lock(name: string, options?: LockOptions): Promise<Lock>
  /** Returns the state of a lock. */
  get(name: string): Promise<LockState>
  /** Yields the state of a lock now and after each change. */
  watch(name: string): AsyncGenerator<LockState, void>
  /** Runs `work` unless the job has already started in the current window. If the call may have used up the window without
   * a run, it rejects with `LockLost` or the code `outcome-unknown`. */
  once<T>(
    name: string,
    options: OnceOptions,
    work: Work<Run, T>,
  ): Promise<{ ran: true; value: T } | { ran: false; running: boolean }>
  /** Offers up to 256 names to workers, and returns how many of them are new. */
  offer(names: string | Iterable<string>): Promise<number>
  /** Withdraws up to 256 offers, and returns how many of them existed. */
  withdraw(names: string | Iterable<string>): Promise<number>
  /** Claims a free name. Rejects with the code `lock-timeout` if there is none. */
  claim(options: ClaimOptions): Promise<Claim>
  /** Runs `work` on a claimed name. If the work fails, the name stays offered. */
  withClaim<T>(options: ClaimOptions, work: Work<Claim, T>): Promise<T>
  /** Waits until this program is the leader. It resigns with `release`. */
  campaign(name: string, options?: CampaignOptions): Promise<Leadership>
  /** Runs `work` as the leader, and then resigns. */
  lead<T>(name: string, options: CampaignOptions | undefined, work: Work<Leadership, T>): Promise<T>
  lead<T>(name: string, work: Work<Leadership, T>, options?: CampaignOptions): Promise<T>
  /** Returns the leader and the candidates of an election. */
  election(name: string): Promise<{ leader: Leader | null; candidates: Candidate[] }>
  /** Yields the leader of an election now and after each change. */
  observe(name: string): AsyncGenerator<Leader | null, void>
  /** Rejects with the code `token-too-old` if a greater token has passed the gate. */
  gate(name: string, token: number, options?: { keepMs?: number }): Promise<void>
}
