"""The stored form of keys, rows and indexes.

- layout.py: the format of keys
- values.py: encodes a row as JSON, and decodes it
- index_layout.py: turns an index's attributes into its definition
- stored_forms.py: finds out what a Pydantic serializer makes of an indexed field
- unknown_fields.py: keeps the fields of newer code
- alignment.py: matches the items of a changed collection with the stored ones
"""
