"""Loads a CSV file through `Shop.load`. Put it beside the module `shop` of docs/operations/export.md."""

import csv
import io
import json
import re
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
from shop import Product, Shop

from quorate import hosted

data = Path(sys.argv[1]).read_bytes()
try:
    text = data.decode(json.detect_encoding(data))  # UTF-8 or UTF-16, with or without a byte order mark
except UnicodeDecodeError as error:
    sys.exit(f"{error}; save the file as UTF-8")
text = re.sub(r'\A"?sep=."?(?=[\r\n])', "", text)  # Excel's line that names the delimiter
head = text.lstrip().partition("\n")[0]
comma = max(",;\t|", key=head.count)
lines = csv.reader(io.StringIO(text, newline=""), delimiter=comma, skipinitialspace=f"{comma} " in head, strict=True)
rows, products = (cells for cells in lines if "".join(cells).strip()), []
try:
    names = [name.strip().lower() for name in next(rows, [])]
    for cells in rows:
        if len(cells) != len(names):
            raise ValueError(f"it has {len(cells)} cells, and the first line has {len(names)}")
        row: dict[str, Any] = {name: cell or None for name, cell in zip(names, cells, strict=True)}
        if row.get("added"):  # msgspec would take a spreadsheet's number of days for seconds
            row["added"] = datetime.fromisoformat(row["added"])
        products.append(msgspec.convert(row, Product, strict=False))
except (ValueError, csv.Error) as error:
    sys.exit(f"line {lines.line_num}: {error}")

with hosted() as client:
    for start in range(0, len(products), 500):
        Shop.on(client).load(products[start : start + 500])
print(len(products), "rows")
