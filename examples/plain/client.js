// Writes lines of "KEY VALUE" exactly once, or prints records in that form. See docs/guides/plain.md.
//
//   npm install
//   node client.js write|read HOST:PORT[,HOST:PORT...] TOPIC [group=G name=N]
import { readFileSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { promisify } from 'node:util'
import { Request } from 'zeromq'

const [mode, addresses, topic, ...options] = process.argv.slice(2)
if (!topic || !['write', 'read'].includes(mode)) throw new Error('usage: client.js write|read SERVERS TOPIC [OPTION...]')
const servers = addresses.split(',')
let socket = null
let turn = 0

function connect (server) {
  socket = new Request({ linger: 0, receiveTimeout: 3000 })
  if (process.env.ZBROKER_KEY) {
    const text = readFileSync(process.env.ZBROKER_KEY, 'utf8')
    const field = name => JSON.parse(text.match(`\n${name}: (.*)`)[1])
    const clusterKeys = field('cluster') // a key rotation adds a cluster key
    socket.curveServerKey = clusterKeys[Math.floor(turn / servers.length) % clusterKeys.length]
    socket.curvePublicKey = field('public')
    socket.curveSecretKey = field('secret')
  }
  socket.connect(`tcp://${server}`)
}

/** Repeats a request until a node answers. Returns the ticket or cursor, followed by the results. */
async function ask (...request) {
  for (; ; turn++) {
    const server = servers[turn % servers.length]
    if (!socket || socket.closed) connect(server)
    await socket.send(request)
    const reply = await socket.receive().catch(() => ['again', '', 'no answer'])
    switch (String(reply[0])) {
      case 'ok': return reply.slice(1)
      case 'error': throw new Error(reply[2])
      case 'warning':
        console.warn(String(reply[3]))
        return [reply[1]]
    }
    console.warn(`${server}: ${reply[2]}; trying again`)
    socket.close()
    await sleep(100)
  }
}

if (mode === 'write') {
  let [ticket] = await ask('ticket', topic)
  for await (const line of createInterface({ input: process.stdin })) {
    const [key, ...words] = line.split(' ')
    ticket = (await ask('produce', ticket, key, words.join(' ')))[0]
  }
} else {
  const print = promisify(process.stdout.write).bind(process.stdout)
  let reply = await ask('consume', topic, ...options)
  while (true) {
    reply = await ask('fetch', reply[0]) // commits the previous records
    for (let i = 1; i < reply.length; i += 3) await print(`${reply[i + 1]} ${reply[i + 2]}\n`)
  }
}
