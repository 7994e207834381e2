"""Django under gunicorn: every order gets a receipt, even if the worker that took the order is killed.

In the folder above this one:

    gunicorn --workers 3 shop.wsgi
    curl localhost:8000/orders --json '{"number": 17, "items": [{"name": "lamp", "cents": 1999}]}'
    kill -9 WORKER                      # as the answer says; another worker sends the receipt
    curl localhost:8000/receipts/ID     # any worker knows it

The setup is `TASKS` in `settings.py` and the last line of `wsgi.py`.
"""
