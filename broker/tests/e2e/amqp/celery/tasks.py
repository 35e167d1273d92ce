"""The Celery application that the tests and their workers share."""

import os
import pathlib
import ssl
import time

from celery import Celery, shared_task


def create_app(vhost, queue_type):
    """Returns an application with Celery's defaults, or with its documented settings for quorum queues."""
    app = Celery(broker=f"{os.environ['AMQP_URL']}/{vhost}", backend="rpc://")
    if "CA_FILE" in os.environ:
        app.conf.broker_use_ssl = {"ca_certs": os.environ["CA_FILE"], "cert_reqs": ssl.CERT_REQUIRED}
    if queue_type == "quorum":
        app.conf.task_default_queue_type = "quorum"
        app.conf.task_default_exchange_type = "topic"
        app.conf.broker_transport_options = {"confirm_publish": True}
    return app


@shared_task
def echo(value):
    return value


@shared_task
def clock():
    return time.time()


@shared_task
def fail(message):
    raise ValueError(message)


@shared_task(bind=True)
def succeed_after(task, retries, countdown=1):
    if task.request.retries < retries:
        raise task.retry(countdown=countdown, max_retries=retries)
    return task.request.retries


@shared_task(bind=True, acks_late=True)
def hang_once(task, marker):
    """Creates the file `marker` and hangs. If the file exists, returns whether the task was redelivered."""
    if not os.path.exists(marker):
        pathlib.Path(marker).touch()
        time.sleep(3600)
    return task.request.delivery_info["redelivered"]


def run_worker():
    worker = create_app(os.environ["VHOST"], os.environ["QUEUE_TYPE"])
    worker.worker_main(["worker", "--concurrency=1", "--task-events", "--loglevel=info", f"-n{os.environ['NAME']}"])
