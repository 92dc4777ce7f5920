"""Work in the background: the jobs of a queue, and work for one replica.

To follow a job, begin with consumers.py. These words come up in most files:

- A *slot* is a task of a consumer that handles one item after another. A *chore* is any other task of a consumer.
- A consumer asks for each item with a random `token`.
- A job's *ending* says how its claim is to end: "done", "retry" (which counts a failure), "give_back" (which does not),
  or "set_aside" (which dead-letters the item).
- An item keeps its `place` in the queue through all its attempts.
- An item `is_lost` if its claim has run out. After repeated losses it is a *suspect*, and runs alone (suspects.py).
- A job that has to wait is *parked*: it keeps its claim without a slot.
- `run` is the command `quorate run`. When that is told to stop, it gives the program a grace period, and then kills it.

The files are:

- background.py: starts and stops a singleton, a consumer or a schedule
- consume.py: `consume`, as a program calls it
- consumers.py: takes jobs and works them off
- jobs.py: a job in this process
- ready_queues.py: which queue is next, for a consumer of one instance or of all
- claims.py: takes items and ends their claims
- claim_sender.py: sends and retries those requests
- renewals.py: keeps claims from running out
- handlers.py: calls the program's handler
- mixed_chains.py: one commit for a command's jobs of several instances
- executors.py: runs a handler on a thread or a loop
- handler_threads.py: the pool of those threads
- django_connections.py: drops Django's dead and old connections around a job
- failures.py: whose fault a handler's error is, and when its item is retried
- suspects.py: finds the item that has killed its process, by running lost items alone
- full_store.py: parks the jobs that a full store has refused
- overdue.py: what waits for a handler that runs on beyond its time limit
- stops.py: when consumers stop, and how long their jobs may go on
- stop_hooks.py: stops consumers when their client is closed or their process ends
- shutdown.py: what a stopping consumer does with its jobs
- draining.py: which jobs a consumer still takes while `run` stops
- schedules.py: `schedule`, which appends jobs at due times
- schedule_loops.py: waits for a schedule's due times, and commits
- schedule_clock.py: the time by which they are due
- timetable.py: a schedule's state in the store, and when it appends
- schedule_items.py: its item, which is fixed or comes from a function
- cron.py: the due times of a cron expression
- singletons.py: `singleton`
"""
