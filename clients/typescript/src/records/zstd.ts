import { constants, zstdCompressSync, zstdDecompressSync } from "node:zlib";
import { asBuffer } from "./bytes.js";

const LEVEL = 3;
/** Nodes refuse frames with a larger window. */
const WINDOW_LOG_MAX = 24;

export function compress(bytes: Uint8Array): Buffer {
  const frame = zstdCompressSync(bytes, { params: { [constants.ZSTD_c_compressionLevel]: LEVEL } });
  // A small frame is a view of a larger buffer, which a waiting batch must not keep alive.
  return asBuffer(new Uint8Array(frame));
}

/** Decompresses a frame of exactly `size` bytes, and stops as soon as the result would be larger. */
export function decompress(frame: Buffer, size: number): Buffer {
  const bytes = zstdDecompressSync(frame, {
    // With a spare byte, the codec sees the end of the frame without allocating a second chunk.
    chunkSize: Math.max(size + 1, constants.Z_MIN_CHUNK),
    maxOutputLength: Math.max(size, 1),
    params: { [constants.ZSTD_d_windowLogMax]: WINDOW_LOG_MAX },
    rejectGarbageAfterEnd: true,
  });
  if (bytes.length !== size) throw new Error(`the zstd frame holds ${bytes.length} bytes instead of ${size}`);
  return bytes;
}
