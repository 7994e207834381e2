from admin import staff_name

from zhero.web import Request

assert staff_name(Request("GET", "/", scope={"session": {"staff_name": "ann"}})) == "ann"
assert staff_name(Request("GET", "/", scope={})) is None
