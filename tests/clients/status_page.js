// Uses the status page in a browser: status_page.js URL [USER:PASSWORD]
// or, to stop the members of a cluster of three, the page's own first: status_page.js URL --faults NAME=PID...
// or, with the keys that tests/it/status_page.rs writes for it: status_page.js URL --odd-keys
// or, to sign in and then stop two members of three: status_page.js URL --session PID...
// or, to wait for a headline: status_page.js URL --headline TEXT
const assert = require('assert');
const { existsSync } = require('fs');
const path = require('path');
const { chromium } = require('playwright-core');

const [url, user, ...processes] = process.argv.slice(2);

const says = (page, id, text) => page.locator(`#${id}`, { hasText: text }).waitFor();
const cells = (page, id) => page.locator(`#${id} tr`)
  .evaluateAll((rows) => rows.map((row) => [...row.cells].map((cell) => cell.textContent).join('\t')));

async function faults(page) {
  const [own, second, third] = processes.map((text) => text.split('=')).map(([name, pid]) => ({ name, pid: Number(pid) }));
  // Like a browser behind a tunnel to one member.
  await page.route((to) => to.origin !== url, (route) => route.abort());
  await page.goto(`${url}/status`);
  await says(page, 'state', 'All is well.');
  await says(page, 'updated', /^Last update: 20\S+ \S+ UTC$/);

  process.kill(own.pid, 'SIGSTOP');
  await says(page, 'state', /^This member is not responding\.$/);
  const updated = await page.textContent('#updated');
  process.kill(own.pid, 'SIGCONT');
  await says(page, 'state', 'All is well.');
  assert.notStrictEqual(await page.textContent('#updated'), updated);

  process.kill(third.pid, 'SIGSTOP');
  await says(page, 'state', new RegExp(`^${third.name} is down`));
  const isDown = (await cells(page, 'members')).map((row) => row.split('\t')[1] === 'down');
  assert.deepStrictEqual(isDown, [false, false, true]);

  process.kill(second.pid, 'SIGKILL');
  await says(page, 'state', `There is no leader. ${second.name} is down`);
}

async function headline(page) {
  await page.goto(`${url}/status`);
  await says(page, 'state', process.argv.at(-1));
}

async function look(page, key, answer) {
  await page.fill('#key', key);
  await page.click('#look-up button');
  await says(page, 'about', answer);
  return (await cells(page, 'versions')).map((row) => row.split('\t').at(-1));
}

async function oddKeys(page) {
  await page.goto(`${url}/status#${encodeURIComponent('/app/')}`);
  await says(page, 'sizes', /^These sizes are from 20\S+ \S+ UTC\.$/);
  await says(page, 'about', 'Keys with this prefix');
  assert.match((await cells(page, 'below'))[0], /^\/app\/sessions\/\t/);
  await page.waitForFunction(() => document.getElementById('history').getBoundingClientRect().top < innerHeight / 2);
  await page.click('#keys button:text("22 more")');
  await says(page, 'keys', '/app/sessions/1');

  await look(page, '/odd/', 'Keys with this prefix');
  await says(page, 'keys', '/odd/bin');
  const names = await page.locator('#keys a').allTextContents();
  assert.deepStrictEqual(names.slice(0, 2), ['/odd/bin\\xfd\\xfc', '/odd/bin\\xff\\xfe']);
  await page.click('#keys li:nth-child(3) a');
  await says(page, 'versions', 'of the long key');
  assert.deepStrictEqual(await look(page, names[1], '2 changes'), ['{"apiVersion":"v1","kind":"Config"}', 'caf\\xe9']);

  await look(page, '/long', '1 change');
  await page.click('#versions summary');
  await says(page, 'versions', /xxxEND$/);

  await look(page, '/gone/', 'All keys with this prefix are deleted');
  assert.deepStrictEqual(await page.locator('#keys a').allTextContents(), ['/gone/a']);
}

async function session(page) {
  const signIn = async () => {
    await page.fill('#user', 'root');
    await page.fill('#password', 'secret');
    await page.click('#sign-in button');
  };
  await page.goto(`${url}/status`);
  await signIn();
  await says(page, 'session', 'Signed in as root');
  await says(page, 'state', 'All is well.');
  await page.click('#sign-out');
  await says(page, 'state', 'Sign in to continue.');
  assert(!await page.isVisible('#content'));

  processes.forEach((pid) => process.kill(Number(pid), 'SIGSTOP'));
  await says(page, 'state', 'There is no leader.');
  await signIn();
  processes.forEach((pid) => process.kill(Number(pid), 'SIGCONT'));
  await says(page, 'state', 'Sign in to continue.');
}

async function tour(page) {
  const rows = (id) => cells(page, id);

  await page.goto(`${url}/status`);
  if (user) {
    const [name, password] = user.split(':');
    await says(page, 'state', 'Sign in to continue.');
    assert(!await page.isVisible('#content'));
    for (const [given, answer] of [['wrong', 'authentication failed'], [password, 'All is well.']]) {
      await page.fill('#user', name);
      await page.fill('#password', given);
      await page.click('#sign-in button');
      await says(page, 'state', answer);
    }
  }
  await says(page, 'state', 'All is well.');
  assert(!await page.isVisible('#sign-in'));
  const members = await rows('members');
  assert.strictEqual(members.length, 2, members);
  const roles = members.map((member) => member.split('\t')[1]).sort();
  assert.deepStrictEqual(roles, ['follower', 'leader']);
  await says(page, 'prefixes', '/app/');
  const app = (await rows('prefixes')).find((row) => row.startsWith('/app/'));
  assert.match(app, /^\/app\/\t19 B\t43 B\t1\t5$/);

  assert.deepStrictEqual(await look(page, '/app/config', '3 changes'), ['<b>2</b>', '1', '0']);
  assert.deepStrictEqual(await look(page, '/never', 'No such key'), []);
  const compacted = '2 changes; versions replaced before revision 3 were compacted';
  assert.deepStrictEqual(await look(page, '/app/gone', compacted), ['key deleted', 'x']);
  assert.deepStrictEqual(await look(page, 'often', 'The newest 100 of 120 changes'), [...Array(100).keys()].map((n) => `${119 - n}`));
  if (user) {
    await look(page, 'mine', '1 change');
    assert.match((await rows('versions'))[0], /^20\S+ \S+ by root\t/);
  }
  await page.click('#prefixes a:text-is("/app/")');
  await says(page, 'about', 'Keys with this prefix');
  assert.deepStrictEqual(await page.locator('#keys li').allTextContents(), ['/app/config']);
  await page.click('#keys a');
  await says(page, 'about', '3 changes');
  await page.evaluate(() => { location.hash = '#/a/100%/k'; });
  await says(page, 'about', 'No such key');
  assert.strictEqual(await page.inputValue('#key'), '/a/100%/k');
  await says(page, 'space', 'of 2.0 GiB in use');
  assert.match(await page.textContent('#space'), /Too little has been observed|the quota/);
  const clipped = await page.locator('.wide').evaluateAll((tables) => tables.filter((it) => it.scrollWidth > it.clientWidth).length);
  assert.strictEqual(clipped, 0, 'columns are off screen');
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  assert.strictEqual(width, 360, 'the page is wider than a telephone');
}

async function main() {
  const installed = path.join(process.env.NODE_PATH, '../../chromium');
  const executablePath = existsSync(installed) ? installed : '/usr/bin/chromium';
  const quiet = ['--disable-quic', '--disable-background-networking', '--disable-component-update', '--disable-sync'];
  const browser = await chromium.launch({ executablePath, args: quiet });
  const page = await browser.newPage({ viewport: { width: 360, height: 800 }, colorScheme: 'dark' });
  const problems = [];
  page.on('pageerror', (error) => problems.push(String(error)));
  page.on('request', (request) => {
    if (new URL(request.url()).hostname !== '127.0.0.1') problems.push(`asks ${request.url()}`);
  });
  const scenario = { '--faults': faults, '--headline': headline, '--odd-keys': oddKeys, '--session': session }[user] ?? tour;
  await scenario(page);
  assert.deepStrictEqual(problems, []);
  await browser.close();
  console.log('ok');
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
