"""Loads a table of PostgreSQL through `Shop.load`. Put it beside the module `shop` of docs/operations/export.md."""

import sys

import psycopg
from psycopg.rows import class_row
from shop import Product, Shop

from quorate import hosted

with hosted() as client, psycopg.connect(sys.argv[1]) as database:
    database.execute("SET TIME ZONE 'UTC'")
    with database.cursor("products", row_factory=class_row(Product)) as rows:
        rows.execute("SELECT id, sku, price, added, note FROM products")
        while batch := rows.fetchmany(500):
            Shop.on(client).load(batch)
