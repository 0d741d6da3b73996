// Passes each line to the example's `ask`, and prints the result. A tab ends each frame.
// This text replaces the example's last line, which calls `main`.
const nodes = process.argv[2].split(',').map(connect)
for await (const line of createInterface({ input: process.stdin })) {
  const reply = await ask(nodes, ...line.split('\t').slice(0, -1))
  await print(reply.map(frame => `${frame}\t`).join('') + '\n')
}
