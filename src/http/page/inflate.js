// Decodes raw DEFLATE (RFC 1951). The browser's DecompressionStream is asynchronous, and values are rendered
// synchronously.

const END_OF_BLOCK = 256;
/** The order in which a block lists the lengths of the code for its code lengths. */
const LENGTH_ORDER = [16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15];

const repeat = (value, count) => Array(count).fill(value);

class BitReader {
  position = 0;

  constructor(bytes) {
    this.bytes = bytes;
  }

  bit() {
    if (this.position >= 8 * this.bytes.length) throw new Error("truncated stream");
    return (this.bytes[this.position >> 3] >> (this.position++ & 7)) & 1;
  }

  number(bits) {
    let value = 0;
    for (let bit = 0; bit < bits; bit++) value |= this.bit() << bit;
    return value;
  }

  symbol(code) {
    for (let length = 1, word = 1; length <= 15; length++) {
      word = (word << 1) | this.bit();
      if (code.has(word)) return code.get(word);
    }
    throw new Error("invalid code");
  }

  align() {
    this.position += -this.position & 7;
  }
}

/** Maps each word of a canonical Huffman code to its symbol. A leading 1 bit marks the length of a word. */
function huffmanCode(lengths) {
  const code = new Map();
  for (let length = 1, word = 2; length <= 15; length++, word <<= 1) {
    for (let symbol = 0; symbol < lengths.length; symbol++)
      if (lengths[symbol] === length) code.set(word++, symbol);
    if (word > 2 << length) throw new Error("too many code words");
  }
  return code;
}

const FIXED_CODES = [
  huffmanCode([...repeat(8, 144), ...repeat(9, 112), ...repeat(7, 24), ...repeat(8, 8)]),
  huffmanCode(repeat(5, 32)),
];

/** Reads a block's codes for literals and for distances. */
function readCodes(input) {
  const [literals, distances, listed] = [257 + input.number(5), 1 + input.number(5), 4 + input.number(4)];
  const ownLengths = [];
  for (const symbol of LENGTH_ORDER.slice(0, listed)) ownLengths[symbol] = input.number(3);
  const code = huffmanCode(ownLengths);
  const lengths = [];
  while (lengths.length < literals + distances) {
    const symbol = input.symbol(code);
    if (symbol < 16) lengths.push(symbol);
    else if (symbol === 16) lengths.push(...repeat(lengths.at(-1), 3 + input.number(2)));
    else lengths.push(...repeat(0, symbol === 17 ? 3 + input.number(3) : 11 + input.number(7)));
  }
  return [lengths.slice(0, literals), lengths.slice(literals)].map(huffmanCode);
}

/** Reads a length or a distance, from 0. The range of a symbol doubles after each `group` symbols. */
function readRanged(input, symbol, group) {
  if (symbol < group) return symbol;
  const bits = Math.floor(symbol / group) - 1;
  return ((group + (symbol % group)) << bits) + input.number(bits);
}

function readCompressedBlock(input, [literals, distances], output) {
  for (let symbol = input.symbol(literals); symbol !== END_OF_BLOCK; symbol = input.symbol(literals)) {
    if (symbol < END_OF_BLOCK) {
      output.push(symbol);
      continue;
    }
    const length = symbol === 285 ? 258 : 3 + readRanged(input, symbol - 257, 4);
    const distance = 1 + readRanged(input, input.symbol(distances), 2);
    if (distance > output.length) throw new Error("invalid distance");
    for (let copied = 0; copied < length; copied++) output.push(output.bytes[output.length - distance]);
  }
}

function readStoredBlock(input, output) {
  input.align();
  const length = input.number(16);
  if (input.number(16) !== (length ^ 0xffff)) throw new Error("invalid length");
  for (let copied = 0; copied < length; copied++) output.push(input.number(8));
}

/** Throws unless `bytes` is one stream that yields exactly `size` bytes. */
export function inflate(bytes, size) {
  const input = new BitReader(bytes);
  const output = {
    bytes: new Uint8Array(size),
    length: 0,
    push(byte) {
      if (this.length === size) throw new Error("stream is too long");
      this.bytes[this.length++] = byte;
    },
  };
  for (let isLast = false; !isLast; ) {
    isLast = input.bit() === 1;
    const type = input.number(2);
    if (type === 3) throw new Error("invalid block type");
    if (type === 0) readStoredBlock(input, output);
    else readCompressedBlock(input, type === 1 ? FIXED_CODES : readCodes(input), output);
  }
  input.align();
  if (output.length < size || input.position < 8 * bytes.length) throw new Error("stream ends early");
  return output.bytes;
}
