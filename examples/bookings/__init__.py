"""A booking service that survives the loss of a host.  Run it with `uvicorn examples.bookings.app:app --workers 4`.

desk.py has the replicated state, app.py the routes, page.html the page, and mail.py sends the confirmations.
desk_v2.py is the next version of desk.py, and test_desk.py checks such changes.  docs/start/tutorial.md explains them.
"""
