// A terminal on a process in a container, by the protocol `v5.channel.k8s.io`. It is fetched on demand.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { useLayoutEffect, useRef } from "preact/hooks";
import { socket } from "../api/http.js";
import { styleNonce } from "../theme.js";

const [INPUT, STATUS, RESIZE] = [0, 3, 4];

// xterm.js makes style sheets, some through the global document, and has no setting for a nonce.
const createElement = document.createElement.bind(document);
document.createElement = (name, options) =>
  Object.assign(createElement(name, options), name === "style" && { nonce: styleNonce });

/** `path` is that of the subresource `exec` with its query. `onEnd` gets the server's Status, if it has sent one. */
export function Screen({ path, onEnd }) {
  const element = useRef(null);
  useLayoutEffect(() => {
    const { fontFamily, backgroundColor: background, color: foreground } = getComputedStyle(element.current);
    const terminal = new Terminal({
      fontFamily,
      fontSize: 13,
      cursorBlink: true,
      screenReaderMode: true,
      theme: { background, foreground },
    });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    terminal.open(element.current);
    // The keyboard's way out.
    terminal.attachCustomKeyEventHandler(({ key, shiftKey }) => !(key === "Tab" && shiftKey));
    const channel = socket(path, "v5.channel.k8s.io");
    const send = (number, text) =>
      channel.readyState === WebSocket.OPEN &&
      channel.send(new TextEncoder().encode(String.fromCharCode(number) + text));
    const resize = () => {
      fit.fit();
      send(RESIZE, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
    };
    let status;
    channel.binaryType = "arraybuffer";
    channel.onopen = () => (resize(), terminal.focus(), (element.current.dataset.state = "open"));
    channel.onmessage = ({ data }) => {
      const [[number], bytes] = [new Uint8Array(data, 0, 1), new Uint8Array(data, 1)];
      if (number !== STATUS) terminal.write(bytes);
      else if (bytes.length) status = JSON.parse(new TextDecoder().decode(bytes));
    };
    channel.onclose = () => (delete element.current.dataset.state, onEnd(status));
    terminal.onData((text) => send(INPUT, text));
    const observer = new ResizeObserver(resize);
    observer.observe(element.current);
    return () => {
      channel.onclose = null;
      channel.close();
      observer.disconnect();
      terminal.dispose();
    };
  }, []);
  return <div class="screen" ref={element} />;
}
