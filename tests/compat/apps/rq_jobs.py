"""The RQ job of checks.py, which its workers import too."""

from rq import get_current_job


def count(name, number):
    get_current_job().connection.hincrby(name, number, 1)
    return number
