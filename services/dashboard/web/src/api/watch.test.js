// Unit tests of `useList` against a scripted API server. `cargo test -p dashboard` runs them.

import { advance, nextRequest, requests, reset } from "../testing/fake-browser.js";
import assert from "node:assert/strict";
import test from "node:test";
import { h, render } from "preact";
import { cluster } from "./cluster.js";
import { session } from "./http.js";
import { useList } from "./watch.js";

/** Long enough for Preact's effects and a batched redraw, and shorter than any retry. */
const FRAME = 100;
let sessions = 0;

/** Starts a test with a cluster that serves pods with these verbs. A new session shares no list with an earlier one. */
function setUp(verbs = ["get", "list", "watch"]) {
  reset();
  session.set({ sealed: "sealed", since: ++sessions });
  cluster.set({ kinds: new Map([["pods", { id: "pods", root: "/api/v1", plural: "pods", namespaced: true, verbs }]]) });
}

/** Mounts a component that uses a list. `result` is what the component saw last. */
async function mount(options = {}, id = "pods") {
  const container = { childNodes: [], nodeType: 1 };
  const view = {
    renders: 0,
    versions: () => view.result.data.map(({ metadata }) => `${metadata.name}@${metadata.resourceVersion}`),
    async unmount() {
      render(null, container);
      await advance(FRAME);
    },
  };
  function Component() {
    view.result = useList(id, options);
    view.renders++;
    return null;
  }
  render(h(Component), container);
  await advance(FRAME);
  return view;
}

const pod = (name, resourceVersion) => ({ metadata: { namespace: "shop", name, uid: name, resourceVersion } });
const list = (resourceVersion, items, next) => ({ metadata: { resourceVersion, continue: next }, items });
const line = (type, object) => `${JSON.stringify({ type, object })}\n`;

async function send(stream, text) {
  stream.enqueue(new TextEncoder().encode(text));
  await advance(FRAME);
}

/** Mounts a list with the pod `a`, and opens its watch. */
async function watching() {
  setUp();
  const view = await mount();
  await nextRequest().reply(list("1", [pod("a", "1")]));
  const watch = nextRequest();
  return { view, watch, stream: await watch.openStream() };
}

test("the first list appears page by page, and is watched from its version", async () => {
  setUp();
  const view = await mount({ namespace: "shop", labelSelector: "app=web" });
  const first = nextRequest();
  assert.equal(first.path, "/api/kubernetes/api/v1/namespaces/shop/pods");
  assert.deepEqual(first.query, { labelSelector: "app=web", limit: "500" });
  await first.reply(list("7", [pod("a", "1")], "token"));
  assert.deepEqual([view.versions(), view.result.isPartial], [["a@1"], true]);
  const second = nextRequest();
  assert.equal(second.query.continue, "token");
  await second.reply(list("7", [pod("b", "2")]));
  assert.deepEqual([view.versions(), view.result.isPartial], [["a@1", "b@2"], false]);
  const watchQuery = { labelSelector: "app=web", watch: "true", allowWatchBookmarks: "true", resourceVersion: "7" };
  assert.deepEqual(nextRequest().query, watchQuery);
});

test("events that arrive together cause one redraw", async () => {
  const { view, stream } = await watching();
  const before = view.renders;
  const events = [line("ADDED", pod("b", "2")), line("MODIFIED", pod("b", "3")), line("DELETED", pod("a", "4"))];
  await send(stream, events.join(""));
  assert.deepEqual([view.versions(), view.renders], [["b@3"], before + 1]);
});

test("an event may be split across chunks", async () => {
  const { view, stream } = await watching();
  const event = line("ADDED", pod("b", "2"));
  await send(stream, event.slice(0, 20));
  assert.deepEqual(view.versions(), ["a@1"]);
  await send(stream, event.slice(20));
  assert.deepEqual(view.versions(), ["a@1", "b@2"]);
});

test("a watch that ends resumes from the last bookmark, without a list or a redraw", async () => {
  const { view, stream } = await watching();
  const before = view.renders;
  await send(stream, line("BOOKMARK", { metadata: { resourceVersion: "9" } }));
  stream.close();
  await advance(500);
  const { watch, resourceVersion } = nextRequest().query;
  assert.deepEqual([watch, resourceVersion, view.renders], ["true", "9", before]);
});

test("after an expired version, the old rows stay until the new list is complete", async () => {
  const { view, stream } = await watching();
  await send(stream, line("ERROR", { code: 410, message: "too old" }));
  await advance(200);
  const relist = nextRequest();
  assert.equal(relist.query.watch, undefined);
  await relist.reply(list("20", [pod("b", "11")], "token"));
  assert.deepEqual([view.versions(), view.result.error], [["a@1"], undefined]);
  await nextRequest().reply(list("20", [pod("c", "12")]));
  assert.deepEqual(view.versions(), ["b@11", "c@12"]);
  assert.equal(nextRequest().query.resourceVersion, "20");
});

test("a lost connection keeps the rows, shows the error and lists again", async () => {
  const { view, stream } = await watching();
  stream.error(new Error("connection reset"));
  await advance(FRAME);
  assert.deepEqual([view.versions(), view.result.error.code, requests.length], [["a@1"], 0, 0]);
  await advance(2000);
  await nextRequest().reply(list("5", []));
  assert.deepEqual([view.versions(), view.result.error], [[], undefined]);
});

test("the rows disappear when listing becomes forbidden", async () => {
  const { view, stream } = await watching();
  stream.error(new Error("connection reset"));
  await advance(2000);
  await nextRequest().reply({ message: "forbidden" }, 403);
  assert.deepEqual([view.result.data, view.result.error.code], [undefined, 403]);
});

test("a redraw that is pending does not hide a later error", async () => {
  const { view, stream } = await watching();
  await send(stream, line("ADDED", pod("b", "2")) + line("ERROR", { code: 500, message: "the store is down" }));
  assert.deepEqual([view.versions(), view.result.error?.code], [["a@1", "b@2"], 500]);
});

test("a user who may list but not watch gets a polled list", async () => {
  setUp();
  const view = await mount();
  await nextRequest().reply(list("1", [pod("a", "1")]));
  await nextRequest().reply({ message: "forbidden" }, 403);
  for (const [delay, version] of [
    [200, "2"],
    [10_000, "3"],
  ]) {
    await advance(delay);
    const poll = nextRequest();
    assert.equal(poll.query.watch, undefined);
    await poll.reply(list(version, [pod("a", version)]));
    assert.deepEqual([view.versions(), view.result.error], [[`a@${version}`], undefined]);
  }
});

test("a user who may only get an object sees it until it is deleted", async () => {
  setUp();
  const view = await mount({ namespace: "shop", name: "a,b" });
  const forbidden = nextRequest();
  assert.equal(forbidden.query.fieldSelector, "metadata.name=a\\,b");
  await forbidden.reply({ message: "forbidden" }, 403);
  await advance(200);
  const get = nextRequest();
  assert.equal(get.path, "/api/kubernetes/api/v1/namespaces/shop/pods/a%2Cb");
  await get.reply(pod("a,b", "1"));
  assert.deepEqual(view.versions(), ["a,b@1"]);
  await advance(10_000);
  await nextRequest().reply({ message: "not found" }, 404);
  assert.deepEqual([view.versions(), view.result.error], [[], undefined]);
});

test("a table keeps its columns when an event has none", async () => {
  setUp();
  const view = await mount({ table: "Metadata" });
  const request = nextRequest();
  assert.match(request.headers.accept, /as=Table/);
  const table = (cell) => ({ kind: "Table", rows: [{ cells: [cell], object: pod("a", "1") }] });
  await request.reply({
    ...table("Pending"),
    metadata: { resourceVersion: "1" },
    columnDefinitions: [{ name: "Status" }],
  });
  await send(await nextRequest().openStream(), line("MODIFIED", table("Running")));
  assert.deepEqual(view.result.columns, [{ name: "Status" }]);
  assert.deepEqual(
    view.result.rows.map(({ cells }) => cells),
    [["Running"]],
  );
});

test("objects without a UID may share a name", async () => {
  setUp(["list"]);
  const view = await mount();
  await nextRequest().reply({ items: [{ metadata: { name: "DiskFull" } }, { metadata: { name: "DiskFull" } }] });
  assert.deepEqual([view.result.data.length, requests.length], [2, 0]);
});

test("a list over the limit is abandoned", async () => {
  setUp();
  const view = await mount({ maxObjects: 1 });
  await nextRequest().reply(list("1", [pod("a", "1"), pod("b", "1")], "token"));
  await advance(60_000);
  assert.deepEqual([view.result, requests.length], [{ off: true, exceedsLimit: true }, 0]);
});

test("components share a watch, which ends some time after the last one has gone", async () => {
  const { view, watch } = await watching();
  await view.unmount();
  await advance(4000);
  const returned = await mount();
  const sibling = await mount();
  assert.deepEqual([returned.versions(), sibling.versions(), requests.length], [["a@1"], ["a@1"], 0]);
  await returned.unmount();
  await advance(60_000);
  assert.equal(watch.signal.aborted, false);
  await sibling.unmount();
  await advance(5000);
  assert.equal(watch.signal.aborted, true);
});

test("a kind that the cluster does not serve is off", async () => {
  setUp();
  const view = await mount({}, "widgets.example.com");
  assert.deepEqual([view.result, requests.length], [{ off: true }, 0]);
});
