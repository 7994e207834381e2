"""A replacement for `dataclasses.dataclass` that defers its work, to keep `import zhero` fast.

The standard decorator generates and compiles several methods for each class. With about 200 classes, that took most of
the import time. This version shares one generic implementation of every method except `__init__`. It compiles
`__init__` when the first instance is created, and builds the field metadata when it is first requested. For most
classes, a typical process needs neither `__init__` nor the metadata.

Type checkers see the standard decorator, and `fields`, `replace` and `is_dataclass` work as usual. Only frozen
instances are hashable. Base classes, `__post_init__`, `init=False` and `kw_only` are not supported. The class's module
needs `from __future__ import annotations`, because the decorator would otherwise evaluate every annotation.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, get_origin

if TYPE_CHECKING:
    from dataclasses import dataclass as dataclass
else:
    import dataclasses

    _FIELDS = "__dataclass_fields__"
    _UNSET = object()  # The default of a parameter that has a `default_factory`.

    def dataclass(*, slots, frozen=False, repr=True):
        """Return a decorator that turns a class into a lazy dataclass with slots."""
        assert slots

        def decorate(cls):
            body = {name: value for name, value in vars(cls).items() if name not in ("__dict__", "__weakref__")}
            names = tuple(cls.__annotations__)
            declared = {name: body.pop(name) for name in names if name in body}
            lazy = _LazyFields(declared, frozen)
            methods = _FROZEN if frozen else {"__hash__": None}
            if repr:
                methods = {"__repr__": _make_repr(_fields_with("repr", names, declared)), **methods}
            compared = _fields_with("compare", names, declared)
            get_values = attrgetter(*compared) if compared else _no_values
            body.update(
                __annotations__=cls.__annotations__, __slots__=names, __match_args__=names, __init__=lazy.make_init()
            )
            lazy.kind = type(cls.__name__, (), {**methods, **body, _FIELDS: lazy, "__eq__": _make_eq(get_values)})
            if frozen:
                lazy.kind.__hash__ = lambda self: hash(get_values(self))
            return lazy.kind

        return decorate

    def _fields_with(option, names, declared):
        """Return the names of the fields whose `field(...)` does not turn this option off."""
        fields = {name: value for name, value in declared.items() if type(value) is dataclasses.Field}
        return [name for name in names if name not in fields or getattr(fields[name], option)]

    class _LazyFields:
        """A descriptor that builds a class's `__dataclass_fields__` on first use.

        The descriptor also provides the lazy `__init__`.
        """

        __slots__ = ("_defaults", "_frozen", "kind")

        def __init__(self, defaults, frozen):
            self._defaults = defaults
            self._frozen = frozen

        def __get__(self, instance, owner):
            cls = self.kind
            # Without a docstring, `dataclasses` would generate one from the signature, which is slow.
            body = {"__annotations__": cls.__annotations__, "__module__": cls.__module__, "__doc__": cls.__name__}
            stand_in = type(cls.__name__, (), {**body, **self._defaults})
            fields = getattr(dataclasses.dataclass(stand_in, init=False, eq=False, repr=False), _FIELDS)
            setattr(cls, _FIELDS, fields)
            return fields

        def make_init(self):
            def __init__(instance, /, *args, **kwargs):
                self.kind.__init__ = compiled = _compile_init(self.kind, self._defaults, self._frozen)
                compiled(instance, *args, **kwargs)

            return __init__

    def _compile_init(cls, declared, frozen):
        """Compile the `__init__` of a class. `declared` maps field names to their defaults or `field(...)` objects.

        Defaults and annotations are attached after compilation, because shorter source code compiles faster.
        """
        scope = {"__name__": cls.__module__, "__unset": _UNSET}
        lines, defaults = [], []
        for name in cls.__slots__:
            value, default = name, declared.get(name, dataclasses.MISSING)
            if isinstance(default, dataclasses.Field):
                assert default.init
                assert default.kw_only is not True
                if default.default_factory is dataclasses.MISSING:
                    default = default.default
                else:
                    # `list[int]()` takes seven times as long as `list()`, because it tries to record its type argument.
                    scope[f"__new_{name}"] = get_origin(default.default_factory) or default.default_factory
                    value, default = f"__new_{name}() if {name} is __unset else {name}", _UNSET
            if default is not dataclasses.MISSING:
                defaults.append(default)
            elif defaults:
                raise TypeError(f"non-default argument {name!r} follows default argument")
            if frozen:  # The slot descriptor bypasses the frozen check, and is faster than `object.__setattr__`.
                scope[f"__set_{name}"] = getattr(cls, name).__set__
                lines.append(f"__set_{name}(self, {value})")
            else:
                lines.append(f"self.{name} = {value}")
        source = f"def __init__(self, {', '.join(cls.__slots__)}): {'; '.join(lines) or 'pass'}"
        # This may run during a graceful shutdown. There, `exec` of a string makes older Pythons forget an unhandled
        # `KeyboardInterrupt`, so that the process exits with status 1 instead of by SIGINT.
        exec(compile(source, "<string>", "exec"), scope)
        init = scope["__init__"]
        init.__qualname__ = f"{cls.__qualname__}.__init__"
        init.__defaults__ = tuple(defaults) or None
        init.__annotations__ = {**cls.__annotations__, "return": None}
        return init

    def _make_eq(get_values):
        def __eq__(self, other):
            return get_values(self) == get_values(other) if other.__class__ is self.__class__ else NotImplemented

        return __eq__

    def _no_values(instance):
        return ()

    def _make_repr(names):
        def __repr__(self):
            arguments = ", ".join(f"{name}={getattr(self, name)!r}" for name in names)
            return f"{self.__class__.__qualname__}({arguments})"

        return __repr__

    def _refuse_to_set(self, name, value):
        raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")

    def _refuse_to_delete(self, name):
        raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")

    def _getstate(self):
        return [getattr(self, name) for name in self.__match_args__]

    def _setstate(self, state):
        for name, value in zip(self.__match_args__, state, strict=True):
            object.__setattr__(self, name, value)

    _FROZEN = {
        "__setattr__": _refuse_to_set,
        "__delattr__": _refuse_to_delete,
        "__getstate__": _getstate,
        "__setstate__": _setstate,
    }
