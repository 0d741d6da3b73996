// Prints the records of a zbroker topic, each as a JSON object on its own line.
//
//     node consumer.js [--servers HOST:PORT,…] [--from earliest|latest] [--until-end] TOPIC
//
// The consumer fetches stored records over a DEALER socket. New records arrive over a SUB socket as soon
// as they are committed, but a SUB socket may drop messages. So the consumer accepts a pushed batch only if
// it continues at the consumer's position, and ignores batches that it has already read. After a gap, or a
// beacon with a higher high watermark, it fetches again. So every record comes once and in order. See
// "Push, and the splice" in docs/reference/protocol.md.

import { parseArgs } from 'node:util'
import { decode } from '@msgpack/msgpack'
import { Subscriber } from 'zeromq'
import { Cluster, decodeBatches, keyOptions, placeOf } from './wire.js'

/** Reads one partition, and keeps its position. */
class Reader {
  constructor (cluster, partition, position, end) {
    Object.assign(this, { cluster, partition, position, end, epoch: -1, leaderEpoch: -1, known: 0, fetching: null })
    this.topicId = cluster.id // the position means nothing in a new topic of the same name
    this.done = new Promise(resolve => { this.finish = resolve })
  }

  /** Prints those records of a chunk that are not read yet. */
  take (chunk) {
    for (const { base, next, epoch, records } of decodeBatches(chunk)) {
      if (next <= this.position) continue // read already
      for (const record of records) {
        if (record.offset >= this.position && record.offset < this.end) {
          print(this.cluster.topic, this.partition, record)
        }
      }
      this.position = next
      this.epoch = epoch
    }
  }

  /** Fetches up to the high watermark. Pushes that arrive meanwhile only update the high watermark. */
  fetch () {
    this.fetching ??= this.fetchAll().finally(() => { this.fetching = null })
    return this.fetching
  }

  async fetchAll () {
    let high
    do {
      const { position: offset, epoch } = this
      const wait = high === undefined ? 0 : 500 // ms. An open transaction may lie before the end
      const [reply, chunk] = await this.cluster.ask('fetch', this.partition, {
        topic_id: this.topicId, offset, last_fetched_epoch: epoch, max_wait: wait
      })
      this.take(chunk)
      this.position = Math.max(this.position, reply.next_offset ?? 0) // also skips gaps that compaction left
      if (reply.last_fetched_epoch >= 0) this.epoch = reply.last_fetched_epoch
      high = reply.high_watermark ?? 0
    } while (this.position < (this.end < Infinity ? this.end : Math.max(high, this.known)))
    if (this.position >= this.end) this.finish()
  }

  /** A pushed batch, or a beacon without one. */
  async onPush (head, batch) {
    if (head.topic_id !== this.topicId) return this.fetch() // fails if the topic was deleted and created again
    if (head.leader_epoch < this.leaderEpoch) return // from a former leader that was deposed and does not know it yet
    this.leaderEpoch = head.leader_epoch
    this.known = Math.max(this.known, head.high_watermark ?? 0)
    if (this.fetching) return
    if (batch && Number(batch.readBigInt64LE(60)) <= this.position) this.take(batch)
    if (this.position < this.known) await this.fetch()
  }
}

const SILENCE = 5000 // ms. Each partition has a beacon every 500 ms, so its leader's connection is dead after this time
// A node that leads no partition is silent anyway. If it drops the connection unheard, only TCP's probes notice that.
const KEEP_ALIVE = { tcpKeepalive: 1, tcpKeepaliveIdle: 5, tcpKeepaliveInterval: 5 }

async function subscribe (cluster, readers) {
  for (;;) {
    const places = cluster.nodes.map(node => placeOf(node, 1)) // any of them may become the leader
    const ipv6 = places.some(place => place.startsWith('['))
    const socket = new Subscriber({ linger: 0, ipv6, ...KEEP_ALIVE, ...keyOptions() })
    for (const place of places) socket.connect(`tcp://${place}`)
    socket.subscribe(`${cluster.topic}/`)
    const heard = readers.map(() => Date.now())
    const watch = setInterval(() => { if (heard.some(at => Date.now() - at > SILENCE)) socket.close() }, 500)
    for await (const [, head, batch] of socket) {
      const pushed = decode(head)
      if ((pushed.v ?? 1) !== 1) continue
      const partition = pushed.partition ?? 0
      heard[partition] = Date.now()
      readers[partition] ??= new Reader(cluster, partition, 0, Infinity) // a new partition is read from its beginning
      readers[partition].onPush(pushed, batch).catch(stop)
    }
    clearInterval(watch)
    await cluster.refresh().catch(() => {}) // connect again, perhaps to other addresses
  }
}

function print (topic, partition, { offset, timestamp, key, value, headers }) {
  const line = { topic, partition, offset, timestamp, key: text(key), value: text(value) }
  line.headers = headers.map(([name, value]) => [name, text(value)])
  process.stdout.write(JSON.stringify(line) + '\n')
}

function text (bytes) {
  if (bytes === null) return null
  const buffer = Buffer.from(bytes)
  const decoded = buffer.toString()
  return Buffer.from(decoded).equals(buffer) ? decoded : { base64: buffer.toString('base64') }
}

function stop (error) {
  console.error(`consumer.js: ${error.message}`)
  process.exit(1)
}

async function main () {
  const { values: options, positionals: [topic] } = parseArgs({
    allowPositionals: true,
    options: {
      servers: { type: 'string', default: 'localhost:5550' },
      from: { type: 'string', default: 'latest' },
      'until-end': { type: 'boolean', default: false }
    }
  })
  if (!topic) throw new Error('see the first lines of this file')
  const cluster = new Cluster(options.servers, topic)
  await cluster.refresh()
  const readers = await Promise.all(cluster.leaders.map(async (_, partition) => {
    const [reply] = await cluster.ask('list_offsets', partition, { at: options.from, isolation: 'committed' })
    const end = options['until-end'] ? Math.max(reply.high_watermark ?? 0, reply.replicated_end ?? 0) : Infinity
    return new Reader(cluster, partition, reply.offset ?? 0, end)
  }))
  if (!options['until-end']) subscribe(cluster, readers).catch(stop)
  await Promise.all(readers.map(reader => reader.fetch()))
  await Promise.all(readers.map(reader => reader.done))
  cluster.close()
}

main().catch(stop)
