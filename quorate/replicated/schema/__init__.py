"""Checks that a changed class fits the data that its earlier releases have stored.

Take a class whose first release stored users with only a name. The second added `role: str = "user"`, and the third
changes that default to `Role.ADMIN.value`. Its first call goes like this:

1. gate.py holds the call back, and starts one check for the whole client.
2. class_schema.py describes the class: its shape, its defaults, its validators, and a digest of its source files.
3. store_check.py fetches the *registry*, which is the stored list of the class's versions (registry.py). None has this
   digest, so this is no restart (registration.py).
4. compatibility.py compares the class with the second release, and finds a risk (risks.py): the default "user" became
   "admin", which matters if a row lacks `role`.
5. store_check.py reads the table in all instances, and asks that of each row (row_predicates.py). The row
   {"name": "Ann"} lacks the field, so the call raises HarmfulChange.
6. The user runs `change_rows` in the second release. The gate's next check finds no such row, adds the third release
   to the registry, and opens.

`check_shape` runs step 4 too (dry_run.py), with a committed file in place of the registry and sample rows in place
of the table (shape_file.py, samples/). That is why it gives the same ids.

store_check.py makes its requests through store_access.py, and leaves a new unique index to unique_indexes.py.
readiness.py begins the same check without a call, so that a refused release gets neither requests nor jobs.

A default is recorded only once for each record, at a *location*, which goes by the first path to that record. So if a
user's `home` and `work` are both an `Address`, the location of "users.work.city" is "users.home.city". For a field of
the class itself, it is the field's name.

The rules of step 4 are in value_rules.py, validator_rules.py, field_rules.py and default_rules.py. Each takes the class
with its earlier releases (new_release.py), and yields risks (risks.py).

The other files describe or compare one aspect of a class:

- findings.py: what all checks report, and the ids for `accept=`
- diff.py: compares the shapes of two versions
- read_check.py: whether one type can read what another has written
- old_fields.py: the old fields that a validator lets block writes, for `check_shape`
- field_pairs.py: pairs the fields of two versions
- defaults.py: the values of the defaults, which a shape lacks
- record_defaults.py: finds the defaults in each kind of record
- generated_values.py: recognises values that come from the clock or from chance
- default_values.py: compares two defaults, and conceals those that may be secrets
- validators.py: finds the code that runs when a row is read, and tells whether it has changed
- pydantic_options.py: the options of a model that may refuse or change a value
- source_files.py: the files whose digest tells a restart from a release
- sql_constraints.py: the unique values that a table declares in vain
- coercions.py: where a class accepts more than its shape says, for `quorate import`
"""
