// node-pg with its pool, and a named statement.
const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { Pool } = require("pg");

const pool = new Pool({ connectionString: `postgresql://app:app@${process.argv[2]}:6432/app` });
pool.on("error", (error) => console.log(`error ${error}`));

async function write(row) {
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    await client.query({ name: "insert", text: "INSERT INTO applied VALUES ($1)", values: [row] });
    await client.query("COMMIT");
  } finally {
    client.release();
  }
}

async function repeat() {
  for (;;) {
    const row = randomUUID();
    console.log(await write(row).then(() => `ok ${row}`, (error) => `error ${error}`));
    await sleep(50);
  }
}

for (let client = 0; client < 4; client++) repeat();
