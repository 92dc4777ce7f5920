"""Work in the background: the jobs of a queue, and work for one replica.

To follow a job, begin with consumers.py.

- background.py: starts and stops a singleton, a consumer or a schedule
- consume.py: `consume`, as a program calls it
- consumers.py: takes jobs and works them off
- jobs.py: a job in this process
- job_states.py: the states of a job, and their transitions
- ready_queues.py: which queue is next, for a consumer of one instance or of all
- claims.py: takes items and ends their claims
- claim_sender.py: sends and retries those requests
- renewals.py: keeps claims from running out
- handlers.py: calls the program's handler
- executors.py: the threads and loops on which handlers run
- django_connections.py: drops Django's dead and old connections around a job
- failures.py: whose fault a failure is; retries, and the items that run alone
- full_store.py: parks the jobs that a full store has refused
- overdue.py: what waits for a handler that runs on beyond its time limit
- stops.py: when consumers stop, and how long their jobs may go on
- shutdown.py: what a stopping consumer does with its jobs
- draining.py: which jobs a consumer still takes while `run` stops
- schedules.py: `schedule`, which appends jobs at due times
- timetable.py: a schedule's record in the store, and when it appends
- cron.py: the due times of a cron expression
- singletons.py: `singleton`
"""
