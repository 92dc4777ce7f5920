"""Adds an API key for a customer, and prints it. Run it in the application's folder, to reach the same server."""

import argparse
import secrets

from quorate import hosted

from .accounts import Account
from .directory import Directory, id_of


def main() -> None:
    """A customer exists as soon as it has a key."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("customer")
    parser.add_argument("--cents", type=int, default=0, help="add so much to the customer's budget")
    parser.add_argument("--per-minute", type=int, help="change the customer's rate limit")
    options = parser.parse_args()
    if options.cents < 0:
        parser.error("--cents cannot be negative")

    api_key = secrets.token_urlsafe()
    with hosted() as client:
        account = Account.on(client, options.customer)
        account.top_up(options.cents)
        if options.per_minute is not None:
            account.set_limit(options.per_minute)
        Directory.on(client).add_key(id_of(api_key), options.customer)
    print(api_key)


if __name__ == "__main__":
    main()
