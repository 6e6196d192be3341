// Serves one client of the given script on each connection: JSON commands in, JSON reports out, one to a line.
// It prints its port, and ends with its standard input.
const {AsyncLocalStorage} = require("node:async_hooks");

const newClient = require(process.argv[2]);
const closing = new AsyncLocalStorage(), plainFetch = fetch;
// As when a tab is closed, a client's requests end with it.
globalThis.fetch = (url, options = {}) =>
  plainFetch(url, {...options, signal: AbortSignal.any([closing.getStore(), options.signal].filter(Boolean))});

const server = require("node:net").createServer({noDelay: true}, socket => {
  const closed = new AbortController();
  const obey = newClient((what, fields) => socket.writable && socket.write(JSON.stringify({what, ...fields}) + "\n"));
  const fail = error => {
    if (!closed.signal.aborted) process.stderr.write(`${error.stack}\n`);
    socket.destroy();
  };
  socket.on("close", () => closed.abort()).on("error", () => {});
  require("node:readline").createInterface({input: socket}).on("error", () => {})
    .on("line", line => closing.run(closed.signal, obey, JSON.parse(line)).catch(fail));
});
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
process.stdin.on("end", () => process.exit()).resume();
