"""Sample rows, by which `check_shape` sees what a new class makes of old data.

Types do not show that a validator now lowers the case of a name. So each version of a class writes a few typical and
extreme rows into the shape file, each with its *meaning*: the values that the class reads from it. Each later version
must read the same meaning from those rows. review.py has an example, so begin there.

- review.py: reads the samples of earlier versions with the new class, and says what differs
- sampled_field.py: a field that has samples, and the path of each place in them
- repair.py: finds the values for which the class refuses an old sample
- meaning_diff.py: finds the values that it reads differently
- sample_findings.py: words both kinds as findings
- index_faults.py: tries an index on the samples
- history.py: the samples of all versions, and their form in the file
- writer.py: has a class write its samples
- row_search.py: finds a row that a class takes
- candidates.py: the values that are tried for each type
- meanings.py: what a row means, in a form that outlives its class
- redaction.py: keeps computed defaults, which may be secrets, out of the file
- trees.py: compares and patches decoded JSON
"""
