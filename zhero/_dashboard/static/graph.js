// Draw a directed acyclic graph in SVG, in layers from top to bottom.

import { h } from "./dom.js";

const NODE_WIDTH = 160;
const NODE_HEIGHT = 62;
const LANE_WIDTH = 8;
const COLUMN_GAP = 12;
const ROW_GAP = 40;
const ARROW = 5;

// Return the layer of each node by key: one more than the deepest of the nodes that it needs.
function layerNumbers(nodes) {
  const layers = new Map();
  for (let rest = nodes; rest.length;) {
    const unblocked = rest.filter((node) => node.needs.every((key) => layers.has(key)));
    if (!unblocked.length) throw new Error("the graph has a cycle, or refers to an unknown node");
    for (const node of unblocked) layers.set(node.key, Math.max(-1, ...node.needs.map((key) => layers.get(key))) + 1);
    rest = rest.filter((node) => !layers.has(node.key));
  }
  return layers;
}

// Return the cells of each layer. A cell holds a node, or is a lane: a gap through which edges cross the layer, so that
// they never pass behind a node. `sources` are the cells of the previous layer that have an edge to the cell.
function buildLayers(nodes) {
  const numbers = layerNumbers(nodes);
  const layers = Array.from({ length: Math.max(...numbers.values()) + 1 }, () => new Map());
  for (const node of nodes) layers[numbers.get(node.key)].set(node.key, { node, width: NODE_WIDTH });
  const cellOf = (key, number) => {
    if (!layers[number].has(key)) layers[number].set(key, { width: LANE_WIDTH, sources: [cellOf(key, number - 1)] });
    return layers[number].get(key);
  };
  for (const node of nodes) {
    const number = numbers.get(node.key);
    layers[number].get(node.key).sources = node.needs.map((key) => cellOf(key, number - 1));
  }
  return layers.map((cells) => [...cells.values()]);
}

// Set the centre `x` and the top `y` of each cell, and return the total width. To avoid crossing edges, the cells of a
// layer are ordered by the mean position of their sources.
function place(layers) {
  const widthOf = (cells) => cells.reduce((sum, cell) => sum + cell.width + COLUMN_GAP, -COLUMN_GAP);
  const meanX = ({ sources }) => sources.reduce((sum, source) => sum + source.x, 0) / (sources.length || 1);
  const width = Math.max(...layers.map(widthOf));
  for (const [number, cells] of layers.entries()) {
    let left = (width - widthOf(cells)) / 2;
    for (const cell of cells.sort((a, b) => meanX(a) - meanX(b))) {
      Object.assign(cell, { x: left + cell.width / 2, y: number * (NODE_HEIGHT + ROW_GAP) });
      left += cell.width + COLUMN_GAP;
    }
  }
  return width;
}

function edge(source, target) {
  const top = source.y + NODE_HEIGHT;
  const middle = top + ROW_GAP / 2;
  const curve = `M${source.x} ${top}C${source.x} ${middle} ${target.x} ${middle - ARROW} ${target.x} ${target.y - ARROW}`;
  const end = target.node ? `v${ARROW}m${-ARROW} ${-ARROW}l${ARROW} ${ARROW}l${ARROW} ${-ARROW}` : `v${ARROW + NODE_HEIGHT}`;
  return h("path", { class: "edge", d: curve + end });
}

// Return the graph. Each node is {key, needs, content}: `needs` are the keys of the nodes that point to it, and
// `content` is the HTML element that fills its box.
export function graph(nodes, label) {
  const layers = buildLayers(nodes);
  const width = place(layers);
  const cells = layers.flat();
  return h("div", { class: "panel graph", role: "group", "aria-label": label },
    h("svg", { width, height: layers.length * (NODE_HEIGHT + ROW_GAP) - ROW_GAP },
      h("g", {}, cells.map((cell) => cell.sources.map((source) => edge(source, cell)))),
      cells.filter((cell) => cell.node).map(({ node, x, y }) =>
        h("foreignObject", { key: `node ${node.key}`, x: x - NODE_WIDTH / 2, y, width: NODE_WIDTH, height: NODE_HEIGHT }, node.content))));
}
