// Draws the code blocks marked `mermaid` as diagrams. The library is large, so only pages with a diagram load it.
// `cargo book` copies it into the site; without it, the blocks stay readable as text.

(() => {
  const blocks = [...document.querySelectorAll("pre > code.language-mermaid")];
  if (blocks.length === 0) return;
  const diagrams = blocks.map((code) => ({ source: code.textContent, element: code.parentElement }));
  const root = document.documentElement;
  let drawnTheme;
  let count = 0;

  async function draw() {
    const theme = root.matches(".light, .rust") ? "neutral" : "dark";
    if (theme === drawnTheme) return;
    drawnTheme = theme;
    mermaid.initialize({ startOnLoad: false, theme, look: "classic" });
    for (const diagram of diagrams) {
      const { svg } = await mermaid.render(`diagram-${count++}`, diagram.source);
      const figure = document.createElement("figure");
      figure.className = "diagram";
      figure.innerHTML = svg;
      diagram.element.replaceWith(figure);
      diagram.element = figure;
    }
  }

  const script = document.createElement("script");
  // mdBook defines `path_to_root` on every page.
  script.src = `${path_to_root}mermaid.js`;
  script.onload = () => {
    draw();
    // mdBook switches themes by changing the classes of the root element.
    new MutationObserver(draw).observe(root, { attributeFilter: ["class"] });
  };
  document.head.append(script);
})();
