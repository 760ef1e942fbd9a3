// Tests the npm client etcd3 under failover.sh: authentication, TLS, a watch through a large value
// and a burst, and a watch and a lease that survive each member being killed. Use: node failover.js
'use strict';
const assert = require('node:assert/strict');
const { readFileSync } = require('node:fs');
const { execFile } = require('node:child_process');
const { Etcd3 } = require('etcd3');

const { APP_USER, APP_PASSWORD, BURST, CA, CERT, KEY, KILL_ALL } = process.env;
const end = Date.now() + 150_000;
const sleep = milliseconds => new Promise(done => setTimeout(done, milliseconds));
const until = async (what, condition) => {
  while (!condition()) {
    assert.ok(Date.now() < end, `${what}: nothing in time`);
    await sleep(20);
  }
};

const authenticate = password => new Etcd3({
  // gRPC gives the host as the server's name for TLS, where Node.js rejects an IP address.
  hosts: process.env.ENDPOINTS.replaceAll('127.0.0.1', 'localhost').split(','),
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

// Writes a large value and then many keys concurrently, while a watch fills `responses`.
async function burst(client, prefix, responses) {
  const write = (key, value) => insist(() => client.put(prefix + key).value(value).exec());
  const received = key => responses.flatMap(response => response.events)
    .find(event => event.kv.key.toString() === prefix + key);
  // A watcher that is still catching up may get several revisions in one response.
  await until('the first event', () => received('first'));
  const large = 'x'.repeat(1_000_000);
  await write('large', large);
  await until('the large value', () => received('large'));
  assert.ok(received('large').kv.value.toString() === large, 'the large value has changed');

  const before = responses.length;
  await Promise.all(Array.from({ length: Number(BURST) }, (_, number) => write(`burst/${number}`, 'x')));
  await write('last', 'x');
  await until('the burst', () => received('last'));
  for (const { events } of responses.slice(before)) {
    assert.equal(events.length, 1, `${events.length} revisions in one response`);
  }
  console.log('ok a large value and a burst');
}

async function main() {
  const unauthenticated = authenticate('wrong');
  await assert.rejects(unauthenticated.get('app/').string(), /authentication failed/);
  unauthenticated.close();
  const client = authenticate(APP_PASSWORD);
  await assert.rejects(client.put('other').value('x'), /permission denied/);
  console.log('ok authentication and TLS');

  const prefix = 'app/js/';
  const first = await client.put(prefix + 'first').value('x').exec();
  const responses = [];
  const events = [];
  let next = Number(first.header.revision);
  // The client resumes a watch itself unless a member rejects it, in which case we start a new one
  // after the last event.
  const follow = async () => {
    const watcher = await insist(() => client.watch().prefix(prefix).startRevision(next).create());
    watcher.on('data', response => {
      responses.push(response);
      events.push(...response.events);
      if (response.events.length > 0) next = Number(response.events.at(-1).kv.mod_revision) + 1;
    });
    // etcd3 1.1.2 would resume after the revision in the header of `created`, and so skip events if
    // the next stream breaks before its history arrives, even against etcd.
    watcher.on('connected', () => { watcher.request.start_revision = next; });
    watcher.on('error', error => {
      console.log('the watch begins again, because the client ended it:', error.message);
      follow();
    });
  };
  await follow();
  await burst(client, prefix, responses);

  const lease = client.lease(9);
  let beat = 0;
  lease.on('keepaliveSucceeded', () => { beat = Date.now(); });
  lease.on('lost', error => { throw error; });
  await lease.put(prefix + 'leased').value('x').exec();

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
  let revision = 0;
  for (const { type, kv } of events) {
    assert.ok(Number(kv.mod_revision) > revision, `revision ${kv.mod_revision} after ${revision}`);
    revision = Number(kv.mod_revision);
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
