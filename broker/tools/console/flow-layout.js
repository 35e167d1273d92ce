// Lays out a directed graph from left to right, in layers (Sugiyama, Tagawa and Toda, 1981). All lengths are in pixels.

export const [NODE_WIDTH, NODE_HEIGHT] = [184, 64];
export const COLUMN_GAP = 88;
const COLUMN_WIDTH = NODE_WIDTH + COLUMN_GAP;
const [ROW_GAP, COMPONENT_GAP] = [12, 24];
/** The room for an edge that passes through a layer. */
const LANE_HEIGHT = 18;
/** The width that unconnected nodes fill, if the graph is narrower. */
const GRID_WIDTH_MIN = 4 * COLUMN_WIDTH - COLUMN_GAP;
const SWEEPS = 4;

/** Returns `start` and everything that repeated calls of `neighbors` lead to. */
export function reachable(start, neighbors) {
  const found = new Set([start]);
  for (const item of found) for (const neighbor of neighbors(item)) found.add(neighbor);
  return found;
}

/**
 * Places the nodes with the given IDs, and routes the `edges`, which have the IDs `from` and `to`.
 *
 * Returns the `width` and `height`, the `boxes` as a map from an ID to the `x` of its left side and the `y` of its
 * middle, and `paths` with the points `[x, y]` of each edge. An edge that closes a cycle runs from right to left.
 */
export function layOut(ids, edges) {
  const boxes = new Map(ids.map((id) => [id, { ...slot(0, NODE_HEIGHT), sources: [], targets: [] }]));
  const ends = edges.map(({ from, to }) => [boxes.get(from), boxes.get(to)]);
  for (const [from, to] of ends) {
    from.targets.push(to);
    to.sources.push(from);
  }
  assignLayers([...boxes.values()]);
  const chains = ends.map(([from, to]) => (from.layer <= to.layer ? chain(from, to) : chain(to, from).reverse()));

  const [placed, unconnected] = [new Set(), []];
  let [width, top] = [0, 0];
  for (const box of boxes.values()) {
    if (placed.has(box)) continue;
    if (!box.sources.length && !box.targets.length) {
      unconnected.push(box);
      continue;
    }
    const component = [...reachable(box, (item) => [...item.left, ...item.right])];
    top = placeComponent(component, top) + COMPONENT_GAP;
    for (const item of component) {
      placed.add(item);
      width = Math.max(width, item.x + NODE_WIDTH + (item.targets?.includes(item) ? COLUMN_GAP : 0));
    }
  }
  const perRow = Math.floor((Math.max(width, GRID_WIDTH_MIN) + COLUMN_GAP) / COLUMN_WIDTH);
  let height = Math.max(0, top - COMPONENT_GAP);
  unconnected.forEach((box, index) => {
    box.x = (index % perRow) * COLUMN_WIDTH;
    box.y = top + Math.floor(index / perRow) * (NODE_HEIGHT + ROW_GAP) + NODE_HEIGHT / 2;
    [width, height] = [Math.max(width, box.x + NODE_WIDTH), box.y + NODE_HEIGHT / 2];
  });
  return { width, height, boxes, paths: chains.map(points) };
}

/** Returns the place of a node or a passing edge. `left` and `right` are its neighbors in the adjacent layers. */
const slot = (layer, height) => ({ layer, height, left: [], right: [], x: 0, y: 0 });

/** Puts each box to the right of its sources, except along the edges that close cycles. */
function assignLayers(boxes) {
  const [visited, finished] = [new Set(), []];
  function visit(box) {
    if (visited.has(box)) return;
    visited.add(box);
    box.targets.forEach(visit);
    box.finishedAt = finished.push(box);
  }
  [...boxes.filter((box) => !box.sources.length), ...boxes].forEach(visit);
  for (const box of finished.reverse())
    for (const target of box.targets)
      if (target.finishedAt < box.finishedAt) target.layer = Math.max(target.layer, box.layer + 1);
  for (const box of boxes)
    if (!box.sources.length && box.targets.length) box.layer = Math.min(...box.targets.map(({ layer }) => layer)) - 1;
}

/** Connects two boxes through a lane in each layer between them, and returns these slots in order. */
function chain(first, last) {
  const slots = [first];
  for (let layer = first.layer + 1; layer <= last.layer; layer++) {
    const next = layer === last.layer ? last : slot(layer, LANE_HEIGHT);
    slots.at(-1).right.push(next);
    next.left.push(slots.at(-1));
    slots.push(next);
  }
  return slots;
}

/** Places connected slots below `top`, each near the mean of its neighbors. Returns their lower edge. */
function placeComponent(slots, top) {
  const layers = Object.values(Object.groupBy(slots, (item) => item.layer));
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const layer of layers.toReversed()) placeLayer(layer, "right");
    for (const layer of layers) placeLayer(layer, "left");
  }
  const shift = top - slots.reduce((min, item) => Math.min(min, item.y - item.height / 2), Infinity);
  for (const item of slots) [item.x, item.y] = [item.layer * COLUMN_WIDTH, Math.round(item.y + shift)];
  return slots.reduce((max, item) => Math.max(max, item.y + item.height / 2), top);
}

/** Moves slots toward their neighbors on one side. Slots that would overlap form a block, which moves as one. */
function placeLayer(layer, side) {
  for (const item of layer)
    if (item[side].length) item.y = item[side].reduce((total, { y }) => total + y, 0) / item[side].length;
  const blocks = [];
  for (const item of layer.sort((a, b) => a.y - b.y)) {
    let block = { top: item.y - item.height / 2, height: item.height + ROW_GAP, slots: [item] };
    while (blocks.length && blocks.at(-1).top + blocks.at(-1).height > block.top) {
      const above = blocks.pop();
      const overlap = above.top + above.height - block.top;
      above.slots.push(...block.slots);
      above.top -= (overlap * block.slots.length) / above.slots.length;
      above.height += block.height;
      block = above;
    }
    blocks.push(block);
  }
  for (let { top, slots } of blocks)
    for (const item of slots) [item.y, top] = [top + item.height / 2, top + item.height + ROW_GAP];
}

/** Returns the points at which an edge leaves and enters the slots of its chain. */
function points(slots) {
  const offset = NODE_HEIGHT / 4;
  if (slots.length === 1) return [-offset, offset].map((dy) => [slots[0].x + NODE_WIDTH, slots[0].y + dy]);
  const isBackward = slots[0].layer > slots[1].layer;
  const sides = isBackward ? [NODE_WIDTH, 0] : [0, NODE_WIDTH];
  // A backward edge attaches below the middle, so that it does not cover a forward edge.
  const level = (item) => item.y + (isBackward && item.height === NODE_HEIGHT ? offset : 0);
  return slots.flatMap((item) => sides.map((dx) => [item.x + dx, level(item)])).slice(1, -1);
}
