"""What the API and the worker agree on."""

from datetime import UTC, datetime
from decimal import Decimal

from pydantic import AwareDatetime, BaseModel, Field

TIME_ZONE = "Europe/Berlin"
"""The shop's days begin at midnight in this zone."""


class Item(BaseModel):
    product: str
    quantity: int = Field(gt=0)
    price: Decimal = Field(gt=0, max_digits=8, decimal_places=2)


class Order(BaseModel):
    id: str = Field(pattern=r"^[A-Za-z0-9-]{1,40}$")  # it becomes the name of a file
    customer: str
    country: str = Field(pattern=r"^[A-Z]{2}$")
    items: list[Item] = Field(min_length=1)
    placed_at: AwareDatetime = Field(default_factory=lambda: datetime.now(UTC))

    @property
    def total(self) -> Decimal:
        return sum((item.price * item.quantity for item in self.items), Decimal(0))
