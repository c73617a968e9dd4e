// Measures the status page as its reader sees it. This file is one expression.
Object.assign(window, {
  /** The visible text nodes. */
  texts() {
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    const found = [];
    while (walker.nextNode()) found.push(walker.currentNode);
    return found.filter((text) => text.data.trim() && text.parentElement.checkVisibility({ visibilityProperty: true }));
  },

  /** The relative luminance of colours that are painted over each other, each with its opacity. */
  luminance(layers) {
    const canvas = new OffscreenCanvas(1, 1).getContext("2d");
    for (const [colour, opacity] of layers) {
      Object.assign(canvas, { fillStyle: colour, globalAlpha: opacity });
      canvas.fillRect(0, 0, 1, 1);
    }
    const linear = (value) => (value <= 10 ? value / 3294.6 : ((value / 255 + 0.055) / 1.055) ** 2.4);
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data].map(linear);
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  },

  /** The texts whose contrast is lower than this. */
  faintTexts(least) {
    return texts().flatMap((text) => {
      const styles = [];
      for (let element = text.parentElement; element; element = element.parentElement) styles.unshift(getComputedStyle(element));
      let opacity = 1;
      const behind = styles.map((style) => [style.backgroundColor, (opacity *= style.opacity)]);
      const [one, other] = [luminance(behind), luminance([...behind, [styles.at(-1).color, opacity]])];
      const contrast = (Math.max(one, other) + 0.05) / (Math.min(one, other) + 0.05);
      return contrast < least ? [`${text.data.slice(0, 30)} (${contrast.toFixed(1)})`] : [];
    });
  },

  /** The ordinary words of the tables that take more than one line. */
  brokenWords() {
    const inTables = texts().filter((text) => text.parentElement.closest("table"));
    return inTables.flatMap((text) =>
      [...text.data.matchAll(/(?<!\S)\w{2,14}(?!\S)/g)].flatMap(({ 0: word, index }) => {
        const range = new Range();
        range.setStart(text, index);
        range.setEnd(text, index + word.length);
        return range.getClientRects().length > 1 ? [word] : [];
      }),
    );
  },
})
