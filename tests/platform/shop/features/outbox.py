"""Jobs in database transactions. Only the scenarios that set SHOP_OUTBOX use them.

The database is a SQLite file, which a suspended process could keep locked, and SQLAlchemy slows every start.
"""

import asyncio
import os

import zhero

from ..recording import accepting, record, running
from ..routes import route

if os.environ.get("SHOP_OUTBOX"):
    import sqlalchemy
    from sqlalchemy.orm import Session

    import zhero.sqlalchemy

    engine, metadata = sqlalchemy.create_engine(f"sqlite:///{os.environ['SHOP_EVENTS']}.db"), sqlalchemy.MetaData()
    outbox = zhero.sqlalchemy.Outbox(engine, metadata)
    with engine.begin() as connection:
        connection.execute(sqlalchemy.schema.CreateTable(outbox.table, if_not_exists=True))

    @zhero.task(max_running=2)
    async def ship(key: str) -> None:
        with running("ship", key, limit=["ship", 2]):
            await asyncio.sleep(0.05)

    def place_order(key):
        record("cancelled", task="ship", key=f"{key}-rolled-back")
        with accepting("ship", f"{key}-rolled-back", expect="anything"), Session(engine) as session:
            outbox.enqueue(session, ship, f"{key}-rolled-back")
            session.rollback()
        with accepting("ship", key), accepting("ship", f"{key}-late", delay_s=3), Session(engine) as session:
            outbox.enqueue(session, ship, key)
            outbox.enqueue(session, ship.options(run_in=3), f"{key}-late")
            session.commit()

    @route(every_s=0.5)
    async def send_order(node, key):
        await asyncio.to_thread(place_order, key)
