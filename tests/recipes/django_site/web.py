"""A Django project that uses Quorate only by its settings, which the tests take from the manual."""

import os
import time
from importlib import import_module
from pathlib import Path

import django
from asgiref.sync import async_to_sync
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.layers import get_channel_layer
from channels.routing import ProtocolTypeRouter
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

from quorate.replicated.workers.stops import running_stops

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
tasks = import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks")


@tasks.task
def announce(text):
    async_to_sync(get_channel_layer().group_send)("room", {"type": "said", "text": text})
    while text == "hold" and not Path("release").exists():
        time.sleep(0.05)
    if text == "outlast":  # The task ends only when its worker is being stopped.
        while not any(stop._asked.is_set() for stop in running_stops()):
            time.sleep(0.05)
        Path("finished").touch()


class Chat(AsyncWebsocketConsumer):
    groups = ("room",)

    async def receive(self, text_data):
        await self.channel_layer.group_send("room", {"type": "said", "text": text_data})

    async def said(self, message):
        await self.send(message["text"])


def result(_request, task_id):
    found = announce.get_result(task_id)
    return HttpResponse(f"{found.status} {found.attempts}")


urlpatterns = [
    path("announce/<text>", lambda _request, text: HttpResponse(announce.enqueue(text).id)),
    path("result/<task_id>", result),
]
app = ProtocolTypeRouter({"http": get_asgi_application(), "websocket": Chat.as_asgi()})
