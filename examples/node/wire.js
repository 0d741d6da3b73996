// zbroker's protocol in JavaScript: the common code of producer.js and consumer.js.
//
// It has three parts, named after the sections of docs/reference/protocol.md that they implement: "The record batch",
// "Requests and replies", and "Reliability" (finding leaders, and retries).

import { readFileSync } from 'node:fs'
import { crc32 } from 'node:zlib'
import { decode, encode } from '@msgpack/msgpack'
import * as zstd from '@bokuweb/zstd-wasm'
import * as lz4 from 'lz4js'
import { Dealer } from 'zeromq'

await zstd.init()

// The record batch ---

const HEADER = 100
export const CODECS = ['none', 'lz4', 'zstd'] // an index is a codec's number in the attributes
const TABLE = Uint32Array.from({ length: 256 }, (_, byte) => {
  for (let bit = 0; bit < 8; bit++) byte = (byte >>> 1) ^ (byte & 1 ? 0x82f63b78 : 0)
  return byte
})

/** The CRC-32C of several pieces of data, as if they were joined. */
export function crc32c (...pieces) {
  let crc = 0xffffffff
  for (const piece of pieces) {
    for (const byte of piece) crc = (crc >>> 8) ^ TABLE[(crc ^ byte) & 0xff]
  }
  return (crc ^ 0xffffffff) >>> 0
}

/** The partition of a key. All clients use the plain CRC-32 here, not the CRC-32C. */
export const partitionOf = (key, partitions) => crc32(key) % partitions

/** A batch of records `{timestamp, key, value, headers}`, as a producer sends it. */
export function encodeBatch (records, { codec = 0, producerId = -1, epoch = -1, sequence = -1 } = {}) {
  const times = records.map(record => record.timestamp)
  const plain = encode(records.map(({ timestamp, key = null, value = null, headers = [] }) =>
    [timestamp - times[0], key, value, headers]))
  const payload = compressors[codec](plain)
  const batch = Buffer.alloc(HEADER + payload.length)
  batch.write('ZBAT', 0)
  batch.writeUInt8(1, 4) // version
  batch.writeUInt16LE(codec, 6) // attributes
  batch.writeUInt32LE(records.length, 8) // span
  batch.writeUInt32LE(payload.length, 12)
  batch.writeUInt32LE(plain.length, 16)
  batch.writeBigInt64LE(BigInt(times[0]), 20)
  batch.writeBigInt64LE(BigInt(times.reduce((one, other) => Math.max(one, other))), 28)
  batch.writeBigInt64LE(BigInt(producerId), 36)
  batch.writeBigInt64LE(BigInt(sequence), 44)
  batch.writeInt32LE(epoch, 52)
  batch.set(payload, HEADER)
  batch.writeUInt32LE(crc32c(batch.subarray(0, 56), batch.subarray(HEADER)), 56)
  return batch // the leader fills in bytes 60 to 99
}

/** Yields each complete batch of a chunk as `{base, next, epoch, records}`. Control batches have no records. */
export function * decodeBatches (chunk) {
  for (let at = 0; chunk.length - at >= HEADER;) {
    const head = chunk.subarray(at, at + HEADER)
    if (head.toString('latin1', 0, 4) !== 'ZBAT' || head[4] !== 1) throw new Error('this is not a batch')
    if (crc32c(head.subarray(0, 92)) !== head.readUInt32LE(92)) throw new Error('a batch header is damaged')
    const end = at + HEADER + head.readUInt32LE(12)
    if (end > chunk.length) return
    const payload = chunk.subarray(at + HEADER, end)
    if (crc32c(head.subarray(0, 56), payload) !== head.readUInt32LE(56)) throw new Error('a batch is damaged')
    const base = Number(head.readBigInt64LE(60))
    const span = head.readUInt32LE(8)
    yield { base, next: base + span, epoch: head.readInt32LE(84), records: recordsOf(head, payload, base) }
    at = end
  }
}

const compressors = [plain => plain, plain => lz4.compress(plain), plain => zstd.compress(plain)]
const decompressors = [
  payload => payload,
  (payload, length) => lz4.decompress(payload, length),
  (payload, length) => zstd.decompress(payload, { defaultHeapSize: length })
]

function recordsOf (head, payload, base) {
  const attributes = head.readUInt16LE(6)
  const stamp = head.readUInt16LE(88)
  const codec = attributes & 7
  if (attributes & 0x10) return [] // a control batch, which only nodes use
  if (attributes & 0xe8 || stamp & 0xfe || !(codec in CODECS)) throw new Error('a batch has critical attributes')
  const length = head.readUInt32LE(16)
  const plain = decompressors[codec](payload, length)
  if (plain.length !== length) throw new Error('a batch holds more or less than it declares')
  const first = Number(head.readBigInt64LE(stamp & 1 ? 68 : 20)) // append time, or base timestamp
  return decode(plain).map((record, index) => record && { // nil: no record is at this offset
    offset: base + index,
    timestamp: stamp & 1 ? first : first + record[0],
    key: record[1],
    value: record[2],
    headers: record[3]
  }).filter(record => record !== null)
}

// Requests and replies ---

/** An error from a node, or a request without an answer. */
export class BrokerError extends Error {
  constructor ({ code, message = '', hint = 'give_up', details = {} }) {
    super(`${message} (${code})`)
    Object.assign(this, { code, hint, details })
  }
}

/** Socket options from the key file in ZBROKER_KEY, if that is set. See docs/reference/security.md. */
export function keyOptions (file = process.env.ZBROKER_KEY) {
  if (!file) return {}
  const lines = [...readFileSync(file, 'utf8').matchAll(/^(\w+): (.*)$/gm)] // name: JSON
  try {
    const key = Object.fromEntries(lines.map(([, name, value]) => [name, JSON.parse(value)]))
    return { curveServerKey: key.cluster[0], curvePublicKey: key.public, curveSecretKey: key.secret }
  } catch {
    throw new Error(`${file} is no key file`) // the parser's own error could quote the secret
  }
}

/** A DEALER socket to one node. Several requests may be open at a time; the `id` matches replies to requests. */
class Connection {
  constructor (address) {
    this.address = address
    this.number = 0
    this.open()
  }

  open () {
    this.socket = new Dealer({ linger: 0, sendHighWaterMark: 100, ipv6: this.address.startsWith('['), ...keyOptions() })
    this.socket.connect(`tcp://${this.address}`)
    this.waiting = new Map() // request id → function that handles the reply
    this.sending = Promise.resolve() // the socket accepts one message at a time
    this.receive(this.socket, this.waiting)
    const lost = { op: 'error', code: 'lost', message: `${this.address} is gone`, hint: 'refresh' }
    const waiting = this.waiting
    this.socket.events.on('disconnect', () => { for (const answer of waiting.values()) answer(lost) })
  }

  async receive (socket, waiting) {
    for await (const [head, body] of socket) {
      const reply = decode(head)
      waiting.get(reply.id ?? 0)?.(reply, body)
    }
  }

  /** Sends a request; resolves to `[reply, body]`, rejects with a BrokerError. */
  request (op, fields = {}, body = null, patience = 10_000) {
    const { socket, waiting } = this
    const id = ++this.number
    return new Promise((resolve, reject) => {
      const fail = error => { waiting.delete(id); clearTimeout(timer); reject(new BrokerError(error)) }
      const timer = setTimeout(() => {
        if (this.socket === socket) { this.close(); this.open() } // the connection may be dead: open a new one
        fail({ code: 'timed_out', message: `${this.address} did not answer`, hint: 'refresh' })
      }, patience)
      waiting.set(id, (reply, body) => {
        if (reply.op === 'error') return fail(reply)
        waiting.delete(id)
        clearTimeout(timer)
        resolve([reply, body])
      })
      const frames = [encode({ op, id, ...fields }), ...(body ? [body] : [])]
      this.sending = this.sending.then(() => socket.send(frames)).catch(() => {})
    })
  }

  close () { this.socket.close() }
}

/** A node's address for ZeroMQ, with the port `above` ports after its base port. */
export function placeOf ({ host, port }, above = 0) {
  return `${host.includes(':') ? `[${host}]` : host}:${port + above}`
}

// Reliability ---

const pause = ms => new Promise(resolve => setTimeout(resolve, ms))

/** The cluster as a client sees it: one topic, its leaders, and connections to them. */
export class Cluster {
  constructor (servers, topic) {
    Object.assign(this, { servers: servers.split(','), topic, connections: new Map() })
  }

  connection (address) {
    if (!this.connections.has(address)) this.connections.set(address, new Connection(address))
    return this.connections.get(address)
  }

  /** Asks the servers, one after the other, for the leader of each partition. */
  async refresh () {
    let problem
    for (const server of this.servers) {
      try {
        const [reply] = await this.connection(server).request('metadata', { topics: [this.topic] }, null, 3000)
        const { error, topic_id: id, partitions = [] } = reply.topics[0]
        if (error) throw new BrokerError({ code: error, message: `topic ${this.topic}`, hint: 'give_up' })
        const nodes = new Map(reply.nodes.map(node => [node.name, node]))
        this.id = id
        this.nodes = [...nodes.values()]
        this.leaders = partitions.map(({ leader }) => nodes.get(leader))
        return
      } catch (error) {
        if (error.hint === 'give_up') throw error
        problem = error
      }
    }
    throw problem
  }

  /** Sends a request to a partition's leader. Retries for two minutes, as the hints of the errors say. */
  async ask (op, partition, fields = {}, body = null) {
    const end = Date.now() + 120_000
    for (let wait = 50; ; wait = Math.min(wait * 2, 1000)) {
      try {
        if (!this.leaders) await this.refresh()
        if (fields.topic_id && fields.topic_id !== this.id) throw new Error(`${this.topic} was recreated`)
        const node = this.leaders[partition]
        if (!node) throw new BrokerError({ code: 'not_leader', message: 'there is no leader', hint: 'refresh' })
        const where = { topic: this.topic, topic_id: this.id, partition }
        return await this.connection(placeOf(node)).request(op, { ...where, ...fields }, body)
      } catch (error) {
        if (!(error instanceof BrokerError) || error.hint === 'give_up' || Date.now() > end) throw error
        if (error.hint === 'refresh') this.leaders = null
      }
      await pause(wait * (0.8 + 0.4 * Math.random()))
    }
  }

  close () { for (const connection of this.connections.values()) connection.close() }
}
