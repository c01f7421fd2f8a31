"""Run an aiogram bot as several instances. Telegram allows only one of them to poll for messages, so the leader does.

This needs aiogram. Start it in two terminals, send your bot a message, and stop the instance that has answered:

    BOT_TOKEN=... python examples/telegram_bot.py

The bot doesn't use `Dispatcher.start_polling()`. That method takes over SIGTERM and Ctrl-C, and its tasks keep running
when it is cancelled, so the previous leader would go on answering. Here, the leader's work fetches the updates itself,
and passes them to the dispatcher one at a time.

A deploy repeats no update, unless a handler outlasts the elector's `shutdown_timeout`. After a crash, a lost lock or a
failed request, the last batch of updates may be handled again, so make your handlers safe to repeat.

Environment variables: BOT_TOKEN, REDIS_URL, TELEGRAM_URL (for a Bot API server of your own), and TTL (default 15), in
seconds.
"""

import asyncio
import logging
import os

from aiogram import Bot, Dispatcher
from aiogram.client.session.aiohttp import AiohttpSession
from aiogram.client.telegram import TelegramAPIServer
from aiogram.methods import TelegramMethod
from aiogram.types import Message, Update

from aioelect import Elector, Term

REDIS_URL = os.environ.get("REDIS_URL", "redis://localhost")
TELEGRAM_URL = os.environ.get("TELEGRAM_URL", "https://api.telegram.org")
TTL = float(os.environ.get("TTL", "15"))

logger = logging.getLogger("bot")
bot = Bot(os.environ["BOT_TOKEN"], AiohttpSession(api=TelegramAPIServer.from_base(TELEGRAM_URL)))
dispatcher = Dispatcher()


@dispatcher.message()
async def echo(message: Message) -> None:
    """Answer a message. Your own handlers and routers go here."""
    await message.answer(f"process {os.getpid()} has read: {message.text}")


async def handle(update: Update) -> None:
    """Pass an update to its handler. A failure is only logged, so that one update can't block all the later ones."""
    try:
        async with asyncio.timeout(30):
            result = await dispatcher.feed_update(bot, update)
            if isinstance(result, TelegramMethod):  # a handler may return its answer instead of sending it
                await bot(result)
    except Exception:
        logger.exception("update %d has failed", update.update_id)


async def poll(term: Term) -> None:
    """Handle updates until the term is ending. If a request fails, the elector starts this function again."""
    kinds = dispatcher.resolve_used_update_types()
    offset = None  # Telegram repeats an update until a request has a higher offset
    async for _ in term.every(0.1):
        # The timeout is short, because a shutdown waits for this request.
        for update in await bot.get_updates(offset, timeout=3, allowed_updates=kinds):
            if term.stopping:
                break
            await handle(update)
            offset = update.update_id + 1
    await bot.get_updates(offset, limit=1)  # the next leader then begins with the first update that we haven't handled


async def main() -> None:
    """Campaign until SIGTERM or Ctrl-C."""
    elector = Elector(REDIS_URL, "example-bot", ttl=TTL)
    with elector.stop_on_signals() as stopping:
        async with bot:
            await dispatcher.emit_startup(bot=bot, dispatcher=dispatcher)
            async with elector.running(poll):
                await stopping.wait()
            await dispatcher.emit_shutdown(bot=bot, dispatcher=dispatcher)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main())
