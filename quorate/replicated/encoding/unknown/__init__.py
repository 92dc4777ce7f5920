"""Keeps the fields that another release of a class has stored, and that this release does not know.

An object is *alive* if some row holds it after the command, and *gone* if none does. An *orphan* is a gone record whose
unknown fields no other record has inherited.

- unknown_fields.py: the way in; read it first
- decoded_parts.py: finds those fields when a row is read
- field_owners.py: decides which written record gets the fields
- item_pairing.py: finds the old item of a list that a new one replaces
- owner_errors.py: the error for fields whose owner is unclear
- merged_rows.py: adds the fields to a row's new JSON
"""
