"""Checks that a changed class fits the data that its earlier releases have stored.

- gate.py: holds back the calls of a class until it has passed the check
- store_check.py: reads the rows that decide
- registry.py: the stored list of the versions of a class
- compatibility.py: the rules, which say what to look for in the rows
- diff.py: compares the types of two versions
- defaults_and_enums.py: the defaults and the names of members, which a shape lacks
- coercions.py: says where a class reads more than its shape
- sql_constraints.py: finds the unique values that a table declares in vain
- shape_file.py: `check_shape`, which compares a class with a committed file
- samples/: the sample rows in that file
"""
