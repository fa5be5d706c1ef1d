from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import send_receipt


@require_POST
@transaction.atomic
def create_order(request):
    order = Order.objects.create(customer=request.POST["customer"])
    transaction.on_commit(send_receipt.prepare(order.id))
    return JsonResponse({"id": order.id})


urlpatterns = [path("orders", create_order)]
