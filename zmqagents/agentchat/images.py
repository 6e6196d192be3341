"""Keeps an image in the form in which it came.

AutoGen's ``Image`` decodes its file when it is created, and encodes a PNG whenever it is saved or sent to a model. For
a photo that takes seconds on the event loop, and multiplies its size.
"""

from __future__ import annotations

import base64
import zlib
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache
from io import BytesIO
from typing import Any

import PIL.Image
from autogen_core import Image

from zmqagents._platform.threads import in_own_pool
from zmqagents._tasks import setting
from zmqagents.conversations.messages import File

_PORTABLE_FORMATS = ("GIF", "JPEG", "MPO", "PNG", "WEBP")  # all providers take these; MPO is the JPEG of many phones

_is_undecoded_wanted = ContextVar("zmqagents_undecoded_images", default=False)


class EncodedImage(Image):
    """An ``Image`` that is decoded only if its pixels are used, and encoded again only if they may have changed."""

    def __init__(self, encoded: str | PIL.Image.Image) -> None:
        self._encoded = ""
        self._pixels: PIL.Image.Image | None = None
        self._checksum: int | None = None
        """The checksum of the pixels, if they had to be decoded."""
        if isinstance(encoded, str):
            self._encoded = encoded
        else:  # from the inherited constructors
            super().__init__(encoded)

    @property
    def image(self) -> PIL.Image.Image:
        """The picture in RGB. Pillow decodes a file on the first access to a pixel; its size costs nothing."""
        if self._pixels is None:
            self._pixels = PIL.Image.open(BytesIO(base64.b64decode(self._encoded)))
            if self._pixels.mode != "RGB" or not _is_undecoded(self._pixels):
                self._pixels = self._pixels.convert("RGB")
                self._checksum = _checksum_of(self._pixels)
        return self._pixels

    @image.setter
    def image(self, pixels: PIL.Image.Image) -> None:
        self._encoded = ""
        self._pixels = pixels

    def to_base64(self) -> str:
        """Return the original file, or else a PNG."""
        return self._encoded if self._is_original() else super().to_base64()

    def _is_original(self) -> bool:
        if not self._encoded:
            return False
        if self._pixels is None or _is_undecoded(self._pixels):
            return True
        if self._checksum is None:  # the agent has decoded it, and may have drawn on it
            self._checksum = _checksum_of(PIL.Image.open(BytesIO(base64.b64decode(self._encoded))))
        return self._checksum == _checksum_of(self._pixels)


def _is_undecoded(pixels: PIL.Image.Image) -> bool:
    return bool(getattr(pixels, "tile", None))


def _checksum_of(pixels: PIL.Image.Image) -> int:
    return zlib.crc32(pixels.tobytes())


def undecoded() -> AbstractContextManager[None]:
    """Parse the images of messages and states as ``EncodedImage`` during the block."""
    _patch_parser()
    return setting(_is_undecoded_wanted, value=True)


@cache
def _patch_parser() -> None:
    original = vars(Image)["from_base64"]

    def from_base64(cls: type[Image], *arguments: Any, **options: Any) -> Image:
        given = [*arguments, *options.values()]
        if _is_undecoded_wanted.get() and cls is Image and len(given) == 1:  # a further argument may affect decoding
            return EncodedImage(given[0])
        image: Image = original.__get__(None, cls)(*arguments, **options)
        return image

    Image.from_base64 = classmethod(from_base64)  # type: ignore[assignment, method-assign]


async def image_of(content: bytes) -> Image:
    """Convert a file to an image. A format that providers don't take becomes a PNG.

    Raises OSError or ValueError unless it is an image.
    """

    def encode() -> str:
        with PIL.Image.open(BytesIO(content)) as pixels:
            if pixels.format not in _PORTABLE_FORMATS:
                return Image(pixels).to_base64()
            pixels.draft(None, (1, 1))  # a JPEG is checked at an eighth of its size
            pixels.load()
        return base64.b64encode(content).decode()

    return EncodedImage(await in_own_pool(encode))


def file_of(image: Image) -> File:
    """Convert an image to a file. This runs the encoder unless the image is an ``EncodedImage``."""
    header, _, data = image.data_uri.partition(";base64,")
    return File(header.removeprefix("data:"), base64.b64decode(data))
