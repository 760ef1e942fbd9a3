// Tests the npm client etcd3 under failover.sh: authentication, TLS, and a watch and a lease that
// survive each member being killed. Use: node failover.js
'use strict';
const assert = require('node:assert/strict');
const { readFileSync } = require('node:fs');
const { execFile } = require('node:child_process');
const { Etcd3 } = require('etcd3');

const { APP_USER, APP_PASSWORD, CA, CERT, KEY, KILL_ALL } = process.env;
const end = Date.now() + 150_000;
const sleep = milliseconds => new Promise(done => setTimeout(done, milliseconds));
const until = async (what, condition) => {
  while (!condition()) {
    assert.ok(Date.now() < end, `${what}: nothing in time`);
    await sleep(20);
  }
};

const authenticate = password => new Etcd3({
  hosts: process.env.ENDPOINTS.split(','),
  credentials: { rootCertificate: readFileSync(CA), certChain: readFileSync(CERT), privateKey: readFileSync(KEY) },
  auth: { username: APP_USER, password },
});

// Retries a call until it succeeds, so it may take effect more than once.
async function insist(call) {
  for (;;) {
    const late = sleep(3000).then(() => { throw new Error('no response for 3 s'); });
    try {
      return await Promise.race([call(), late]);
    } catch (error) {
      assert.ok(Date.now() < end, `no call succeeds any more: ${error}`);
      await sleep(20);
    } finally {
      late.catch(() => {});
    }
  }
}

async function main() {
  const unauthenticated = authenticate('wrong');
  await assert.rejects(unauthenticated.get('app/').string(), /authentication failed/);
  unauthenticated.close();
  const client = authenticate(APP_PASSWORD);
  await assert.rejects(client.put('other').value('x'), /permission denied/);
  console.log('ok authentication and TLS');

  const prefix = 'app/js/';
  const lease = client.lease(9);
  let beat = 0;
  lease.on('keepaliveSucceeded', () => { beat = Date.now(); });
  lease.on('lost', error => { throw error; });
  const first = await lease.put(prefix + 'leased').value('x').exec();
  const events = [];
  let next = Number(first.header.revision);
  // The client resumes a watch itself unless a member rejects it, in which case we start a new one
  // after the last event.
  const follow = async () => {
    const watcher = await insist(() => client.watch().prefix(prefix).startRevision(next).create());
    watcher.on('data', response => {
      events.push(...response.events);
      if (response.events.length > 0) next = Number(response.events.at(-1).kv.mod_revision) + 1;
    });
    watcher.on('error', error => {
      console.log('the watch begins again, because the client ended it:', error.message);
      follow();
    });
  };
  await follow();

  let killed;
  execFile(KILL_ALL, (error, output) => { killed = { error, output }; });
  for (let count = 0; !killed; count++) {
    await insist(() => client.put(prefix + count % 10).value('x').exec());
    await sleep(20);
  }
  assert.ok(!killed.error, `killing the members: ${killed.error} ${killed.output}`);
  const ended = Date.now();
  await until('a renewal of the lease', () => beat > ended);
  await lease.revoke();
  await until('the end of the lease on the watch', () => events.some(event => event.type === 'Delete'));

  // The watch has lost and repeated nothing if each key's versions run 1, 2, 3, and so on.
  const versions = {};
  for (const { type, kv } of events) {
    const key = kv.key.toString();
    if (type === 'Delete') {
      assert.equal(key, prefix + 'leased');
      delete versions[key];
      continue;
    }
    versions[key] = (versions[key] ?? 0) + 1;
    assert.equal(Number(kv.version), versions[key], `the version of ${key}`);
  }
  const { kvs } = await insist(() => client.getAll().prefix(prefix).exec());
  assert.deepEqual(Object.fromEntries(kvs.map(kv => [kv.key.toString(), Number(kv.version)])), versions);
  console.log('ok lease and watch, while each member was killed');
  process.exit(0);
}

main().catch(error => {
  console.error('FAILED:', error);
  process.exit(1);
});
