"""The functions with which the pure core reads encoded values and evaluates cron expressions."""

from ..cron.expressions import next_occurrence_ms
from ..rules.codec import Codec, MailCodec
from .celery_ids import CELERY_IDS
from .dynamic_schedules import SCHEDULES
from .mail import convert, use_of
from .matching import convert_key, earlier_unique_keys, matches, read_param, unique_key
from .recorded_output import pack_recorded
from .restores import decode_part
from .splicing import VALUES

CODEC = Codec(
    next_occurrence_ms,
    matches,
    read_param,
    unique_key,
    earlier_unique_keys,
    VALUES,
    SCHEDULES,
    decode_part,
    CELERY_IDS,
    convert_key,
    MailCodec(use_of, convert),
    pack_recorded,
)
