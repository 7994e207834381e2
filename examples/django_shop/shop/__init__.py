"""Django under gunicorn: every order gets a receipt, even if the worker that took the order is killed.

Run these commands in `examples/django_shop`:

    python -m django migrate --run-syncdb --settings shop.settings
    gunicorn --workers 3 shop.wsgi
    curl localhost:8000/orders --json '{"number": 17, "items": [{"name": "lamp", "cents": 1999}]}'
    kill -9 WORKER                      # use the process id from the response; another worker takes over
    curl localhost:8000/receipts/ID     # any worker can return the result
    python -m django test --settings shop.settings

zhero is configured by `TASKS` in `settings.py` and by the last line of `wsgi.py`.
"""
