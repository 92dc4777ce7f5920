"""Undoes what a discarded run has done to data that was made outside its call.

Programs have one rule to follow: pass data as arguments, and return the results. Each run gets its own copy of the
arguments, so a function that follows the rule needs no undoing. This folder serves the functions that change what they
have captured, and the calls whose arguments cannot be copied, such as files.

The undoing has limits. It finds only what the function and the application's own helpers name in their code, so it
misses a change inside a library. It cannot take back an effect such as a payment. It may even repeat that payment:
after `if not order.receipt: order.receipt = charge()` has been undone, the next run charges again. So a function that
has changed captured data gets a warning before it runs again.

This folder is closed: keep its behaviour, and teach it no further pattern. No reading of bytecode can tell what a
program meant, so a pattern that mends one program can break another. A new case gets the warning. The folder cannot be
removed either, because both alternatives are worse. Refusing a call instead of undoing its changes breaks programs that
work today, and does so only after a conflict. Waiting for a row instead of restarting the run can hang an event loop,
and a conflict would still need the undoing.

- reruns.py: undoes the changes and rewinds the files, or refuses the call
- outside.py: finds the data and the files that a call uses
- code_uses.py: reads from a function's bytecode what the function does with each name
"""
