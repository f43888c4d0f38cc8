// Indents JSON. Only whitespace changes: parsing and printing would round large numbers and reorder keys.

const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g;
/** Indentation grows with the square of the depth. */
const MAX_DEPTH = 40;

/** Throws a SyntaxError if `text` is not JSON. */
export function formatJson(text) {
  JSON.parse(text);
  let depth = 0;
  const newline = (change) => {
    depth += change;
    return `\n${"  ".repeat(Math.min(depth, MAX_DEPTH))}`;
  };
  return text.replace(TOKEN, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    if (token === ":") return ": ";
    return token.startsWith('"') ? token : token.replace(/\s/g, "");
  });
}

/** The reason why `text` is not JSON, or null if it is. */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}
