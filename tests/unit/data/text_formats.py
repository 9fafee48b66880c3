"""Write documents in every format and compression that `prepare` reads, with other libraries."""

import bz2
import csv
import functools
import gzip
import io
import json
import lzma

import pyarrow as pa
import pyarrow.parquet as pq

from data.tokenizer import MARKER


def write_table(texts, *, columns, encoding="utf-8", **dialect):
    file = io.StringIO(newline="")
    writer = csv.DictWriter(file, columns, extrasaction="ignore", **dialect)
    writer.writeheader()
    writer.writerows({"id": f"c{i}", "text": text, "n": i} for i, text in enumerate(texts))
    return file.getvalue().encode(encoding)


def write_json_lines(texts, **options):
    return "".join(json.dumps({"id": 1, "text": text}, **options) + "\n" for text in texts).encode()


def write_parquet(texts):
    pq.write_table(pa.table({"text": texts}), file := io.BytesIO(), row_group_size=2)
    return file.getvalue()


def write_arrow(texts):
    table = pa.table({"text": texts})
    with pa.ipc.new_stream(file := io.BytesIO(), table.schema) as writer:
        writer.write_table(table)
    return file.getvalue()


def table(columns, **options):
    return functools.partial(write_table, columns=columns.split(), **options)


# The function that writes one file with several documents, or with only one, by the end of the file's name.
WRITERS = {
    "excel.csv": table("id text n"),
    "column.csv": table("text"),
    "unix.csv": table("text id", dialect="unix"),
    "semicolon.csv": table("n text", delimiter=";", encoding="utf-8-sig"),
    "numbers.csv": table("n text", quoting=csv.QUOTE_NONNUMERIC),
    "excel.tsv": table("id text", dialect="excel-tab"),
    "unicode.tsv": table("text n id", dialect="excel-tab", encoding="utf-16"),
    "ascii.jsonl": write_json_lines,
    "unicode.ndjson": functools.partial(write_json_lines, ensure_ascii=False),
    "objects.json": functools.partial(write_json_lines, indent=2),
    "array.json": lambda texts: json.dumps([{"text": text} for text in texts]).encode(),
    "strings.json": lambda texts: json.dumps(texts, indent=1).encode(),
    "rows.parquet": write_parquet,
    "rows.arrow": write_arrow,
    "marked.txt": lambda texts: f"{MARKER}\n".join(texts).encode(),
    "wiki": lambda texts: "".join(f'<doc id="1">\n{text}\n</doc>\n' for text in texts).encode(),
}
SINGLE_WRITERS = {
    "whole.txt": str.encode,
    "whole.md": lambda text: text.encode("utf-32"),
    "whole.py": str.encode,
    "whole.ipynb": lambda text: json.dumps({"cells": [{"source": text.splitlines(keepends=True)}]}).encode(),
}
COMPRESSORS = {
    "": bytes,
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": functools.partial(lzma.compress, preset=0),
    ".zst": functools.partial(pa.compress, codec="zstd", asbytes=True),
}
