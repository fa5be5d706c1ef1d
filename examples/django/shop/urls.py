from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import send_receipt
from shop.workflows import Shipment, shipping


@require_POST
@transaction.atomic
def create_order(request):
    order = Order.objects.create(customer=request.POST["customer"])
    transaction.on_commit(send_receipt.prepare(order.id))
    return JsonResponse({"id": order.id})


@require_POST
def ship_order(_request, order_id):
    order = get_object_or_404(Order, id=order_id)
    run = shipping.start(Shipment(order_id=order.id))  # A repeated request gets the same run.
    return JsonResponse({"run": run.id}, status=202)


urlpatterns = [path("orders", create_order), path("orders/<int:order_id>/shipment", ship_order)]
