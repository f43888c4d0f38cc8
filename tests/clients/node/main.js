// Node.js's etcd3 on a cluster of three whose leader is killed half way.
//
// Run by tests/it/clients.rs as `node main.js URL,URL,URL`: prints `kill N` when member N is to be killed, and goes on when
// a line comes back.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const PATIENCE_MS = 60_000;

// Tries until it works, through an election.
async function eventually(attempt) {
  const end = Date.now() + PATIENCE_MS;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > end) throw error;
      await sleep(50);
    }
  }
}

// The place in `urls` of the member that leads.
async function leader(client, urls) {
  const { leader } = await client.maintenance.status();
  const { members } = await client.cluster.memberList({});
  return urls.indexOf(members.find((member) => member.ID === leader).clientURLs[0]);
}

async function main(urls) {
  const client = new Etcd3({ hosts: urls });
  const lease = client.lease(120, { autoKeepAlive: false });
  await lease.put("node/leased").value("x").exec();
  const seen = [];
  const watcher = await client.watch().prefix("node/w/").create();
  watcher.on("put", (pair) => seen.push(pair.key.toString()));
  const keys = Array.from({ length: 20 }, (_, number) => `node/w/${number}`);
  const create = (key) => client.if(key, "Version", "==", 0).then(client.put(key).value("x")).commit();
  await create(keys[0]);
  // From its first event on the library knows where to resume.
  await eventually(() => assert.equal(seen.length, 1));

  console.log(`kill ${await leader(client, urls)}`);
  await once(process.stdin, "data");

  for (const key of keys) await eventually(() => create(key));
  await eventually(() => assert.deepEqual(seen, keys));
  assert.equal(await eventually(() => client.get("node/leased").string()), "x");
  console.log("done");
  process.exit(0);
}

main(process.argv[2].split(","));
