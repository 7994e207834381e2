from myapp import mailer, wait_until
from orders import Base, engine, place_order, send_receipt

import zhero

Base.metadata.create_all(engine)
node = zhero.Node([send_receipt])
node.start()
place_order("ann@example.com")
wait_until(lambda: mailer.send.called)
node.stop()

send_receipt(1)
mailer.send.assert_called_once_with("ann@example.com", "Your receipt")
