// A client of the plain port, which changes to another node by itself. See docs/guides/plain.md.
//
//   npm install    (beside the package.json of this folder)
//
// SERVERS is HOST:PORT[,HOST:PORT...]. If the cluster has keys, set ZBROKER_KEY to the path of a key file.
import { randomInt } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { promisify } from 'node:util'
import { Request } from 'zeromq'

const usage = `usage: node client.js write SERVERS TOPIC              writes lines of "KEY VALUE" exactly once
       node client.js read SERVERS TOPIC [OPTION...]   prints records in that form
       node client.js recent SERVERS TOPIC             prints the last ten minutes
       node client.js add SERVERS TABLE KEY NUMBER     adds to a setting
       node client.js work SERVERS TOPIC queue=NAME    prints jobs, and rejects the empty ones`

/** Returns a node whose socket is writable only while it is connected. */
function connect (server) {
  const socket = new Request({ linger: 0, immediate: true, relaxed: true, sendTimeout: 0, receiveTimeout: 20 })
  if (process.env.ZBROKER_KEY) {
    const text = readFileSync(process.env.ZBROKER_KEY, 'utf8')
    const field = name => JSON.parse(text.match(`\n${name}: (.*)`)[1])
    const clusterKeys = field('cluster') // during a rotation, any of them may be the right one
    socket.curveServerKey = clusterKeys[randomInt(clusterKeys.length)]
    socket.curvePublicKey = field('public')
    socket.curveSecretKey = field('secret')
  }
  socket.connect(`tcp://${server}`)
  return { server, socket, createdAt: performance.now() }
}

/**
 * Repeats a request until one of the `nodes` answers. Returns the token, followed by the results, as Buffers.
 * Requests that run at the same time each need their own `nodes`.
 */
async function ask (nodes, ...request) {
  for (; ; nodes.push(nodes.shift())) {
    const { server, socket, createdAt } = nodes[0]
    const isSent = await socket.send(request).then(() => true, () => false) // fails if the socket is not connected
    let reply
    for (let i = 0; isSent && !reply && i < 150; i++) { // wait for a reply, a hang-up, or 3 s
      reply = await socket.receive().catch(() => null)
      if (!socket.writable) break
    }
    if (reply) {
      const status = String(reply[0])
      if (status === 'ok') return reply.slice(1)
      if (status === 'error') throw new Error(reply[2])
      console.warn(`${server} ${reply[status === 'warning' ? 3 : 2]}`)
      if (status === 'warning') return [reply[1]]
    } else if (isSent || performance.now() > createdAt + 3000) { // a socket with an old key never connects
      console.warn(`${server} does not answer; if it is up, check ZBROKER_KEY and see its log`)
      socket.close()
      nodes[0] = connect(server)
      if (isSent) continue
    }
    await sleep(100)
  }
}

const print = promisify(process.stdout.write).bind(process.stdout)

async function writeLines (nodes, topic) {
  let [ticket] = await ask(nodes, 'ticket', topic)
  for await (const line of createInterface({ input: process.stdin })) {
    const [key, ...words] = line.split(' ')
    ticket = (await ask(nodes, 'produce', ticket, key, words.join(' ')))[0]
  }
}

async function printRecords (nodes, topic, ...options) {
  let reply = await ask(nodes, 'consume', topic, ...options)
  while (reply[0].length) {
    reply = await ask(nodes, 'fetch', reply[0]) // commits the previous records
    for (let i = 1; i < reply.length; i += 3) await print(`${reply[i + 1]} ${reply[i + 2]}\n`)
  }
}

async function add (nodes, table, key, number) {
  let reply = await ask(nodes, 'ticket', table)
  let sum
  while (reply.length === 1) {
    const [revision, value = 0] = await ask(nodes, 'get', table, key)
    sum = BigInt(String(value)) + BigInt(number)
    reply = await ask(nodes, 'put', reply[0], key, revision, String(sum)) // stores only if the key is unchanged
  }
  await print(`${sum}\n`)
}

async function work (nodes, topic, ...options) {
  let reply = await ask(nodes, 'consume', topic, ...options)
  while (reply[0].length) {
    reply = await ask(nodes, 'fetch', reply[0]) // finishes the previous job
    const [cursor, job, key, value] = reply
    if (!job) continue
    await print(`${key} ${value}\n`)
    if (!value.length) reply = await ask(nodes, 'reject', cursor, 'error=the job is empty')
  }
}

async function main (mode, servers, topic, ...rest) {
  if (!topic) throw new Error(usage)
  const nodes = servers.split(',').map(connect)
  if (mode === 'write') await writeLines(nodes, topic)
  else if (mode === 'read') await printRecords(nodes, topic, ...rest)
  else if (mode === 'recent') await printRecords(nodes, topic, 'from=-10m', 'until=latest')
  else if (mode === 'add' && rest.length === 2) await add(nodes, topic, ...rest)
  else if (mode === 'work' && rest.length) await work(nodes, topic, ...rest)
  else throw new Error(usage)
}

await main(...process.argv.slice(2))
