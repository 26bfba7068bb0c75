"""The Celery application of checks.py, which its worker imports too."""

from celery import Celery

URL = "redis://127.0.0.1:6379"
app = Celery(broker=URL, backend=URL)


@app.task
def double(name, number):
    app.backend.client.incr(name)
    return 2 * number


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def count(name, number):
    app.backend.client.hincrby(name, number, 1)
