"""Sample rows, by which `check_shape` sees what a new class makes of old data.

Types do not show that a validator now lowers the case of a name. So each version of a class writes a few typical and
extreme rows into the shape file, each with its *meaning*: the values that the class reads from it. Each later version
must read the same meaning from those rows. review.py has an example, so begin there.

- review.py: reads the samples of earlier versions with the new class, and says what differs
- index_faults.py: tries an index on the samples
- spelling.py: spells their values in a finding
- history.py: the samples of all versions, and their form in the file
- writer.py: finds rows that a class takes, and has it write them
- candidates.py: the values that are tried for each type
- meanings.py: what a row means, in a form that outlives its class
- redaction.py: keeps computed defaults, which may be secrets, out of the file
- trees.py: compares and patches decoded JSON
"""
