"""An API gateway's accounts, which stay fast when every replica charges the same customer.

    python -m examples.gateway.admin acme --cents 500      # prints an API key
    uvicorn examples.gateway.app:app --workers 4
    curl -X POST -H "X-Api-Key: KEY" -H "X-Request-Id: 1" localhost:8000/charges/search

accounts.py has each customer's state, and directory.py what all customers share. app.py has the routes, billing.py
makes the monthly invoices, and admin.py adds customers. test_gateway.py tests them without a server.
"""
